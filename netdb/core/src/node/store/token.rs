//! Reads the join token and its validity period.
//!
//! If a clock was set back, the corrected validity period is stored in a separate row. Rewriting the token's own row
//! would let a node that missed a token rotation bring back the old token.

use netdb_gossip_core::{
    time::Wall,
    token::{Token, TokenId},
};
use serde::de::DeserializeOwned;

use super::Store;
use crate::{
    node::{TokenAnswer, env::Env, membership::Membership},
    records::{self, CURRENT_TOKEN, TOKEN_TERMS, TOKENS, TokenRecord, TokenTermRecord},
};

impl Store {
    pub(crate) fn token_record(
        &self,
        env: &Env,
        members: &Membership,
    ) -> Option<(Token, Option<Wall>)> {
        let record = self.current_record(TOKENS).filter(|_| !members.evictions().are_split());
        let (_, record): (_, TokenRecord) = record?;
        let secret = members.evictions().token_secret(record.secret);
        Some((Token::new(env.cluster, secret), self.token_expiry()))
    }

    /// See [`Node::token_answer`](crate::node::Node::token_answer).
    pub(crate) fn token_answer(
        &self,
        env: &Env,
        members: &Membership,
        id: TokenId,
        wall: Wall,
    ) -> TokenAnswer {
        let now = wall.offset_by(env.gossip.cluster_offset());
        match self.token_record(env, members) {
            Some((token, expires)) if token.id() == id => {
                if expires.is_some_and(|at| at <= now) {
                    TokenAnswer::Expired
                } else {
                    TokenAnswer::Psk(*token.psk())
                }
            }
            _ => TokenAnswer::Unknown,
        }
    }

    /// When the token expires; `None` if it never does.
    fn token_expiry(&self) -> Option<Wall> {
        self.token_term().map(|term| Wall(term.until.min(term.token)))
    }

    pub(crate) fn token_term(&self) -> Option<TokenTermRecord> {
        let (from, record): (_, TokenRecord) = self.current_record(TOKENS)?;
        let token = record.expires?;
        let stored = self.current_record::<TokenTermRecord>(TOKEN_TERMS).map(|(_, term)| term);
        let stored = stored.filter(|term| term.token == token);
        Some(stored.unwrap_or(TokenTermRecord { token, from, until: token }))
    }

    /// Returns the timestamp and the decoded record of the row in `table` that describes the current join token.
    pub(crate) fn current_record<T: DeserializeOwned>(&self, table: &str) -> Option<(u64, T)> {
        let entry = self.shared_row(table, CURRENT_TOKEN)?;
        Some((entry.at, records::decode(entry.value.as_ref()?).ok()?))
    }
}
