//! Stored deadlines after a clock was set back: none stays further away than its full interval.
//!
//! The token's own row is never written here: a node that missed a new token would bring the old one
//! back.

use netdb_gossip_core::time::{Now, Wall, micros};
use serde::de::DeserializeOwned;

use super::Node;
use crate::{
    clock::{Clock, MAX_AHEAD},
    entry::RowKey,
    records::{self, CURRENT_TOKEN, TOKEN_TERMS, TOKENS, TokenRecord, TokenTermRecord},
};

impl Node {
    /// Whether a stored time is still to come, by a clock that the peers confirm. A host that boots in
    /// 1970 must not end the cluster's token and keys.
    pub(super) fn is_yet_to_come(&self, now: Now, at: u64) -> bool {
        let is_checked = self.gossip.has_clock_offsets() || self.admitted.len() <= 1;
        let agrees = self.gossip.cluster_offset().unsigned_abs() <= micros(MAX_AHEAD);
        is_checked && agrees && Clock::is_ahead(self.cluster_time(now), at)
    }

    /// When the token expires; `None` if it never does.
    pub(super) fn token_expiry(&self) -> Option<Wall> {
        self.token_term().map(|term| Wall(term.until.min(term.token)))
    }

    /// Lets a token from the future last for its interval from now on.
    pub(super) fn correct_token_term(&mut self, now: Now) {
        let Some(term) = self.token_term() else { return };
        if term.from < term.until && self.is_yet_to_come(now, term.from) {
            let from = self.cluster_time(now).0;
            let until = from.saturating_add(term.until - term.from);
            self.write_token_term(now, TokenTermRecord { from, until, ..term });
        }
    }

    /// Records the start of a new token whose row inherited a stamp from the future.
    pub(super) fn begin_token_term(&mut self, now: Now) {
        let time = self.cluster_time(now);
        if let Some(term) = self.token_term().filter(|term| Clock::is_ahead(time, term.from)) {
            self.write_token_term(now, TokenTermRecord { from: time.0, ..term });
        }
    }

    fn token_term(&self) -> Option<TokenTermRecord> {
        let (from, record): (_, TokenRecord) = self.current_record(TOKENS)?;
        let token = record.expires?;
        let stored = self.current_record::<TokenTermRecord>(TOKEN_TERMS).map(|(_, term)| term);
        let stored = stored.filter(|term| term.token == token);
        Some(stored.unwrap_or(TokenTermRecord { token, from, until: token }))
    }

    fn write_token_term(&mut self, now: Now, term: TokenTermRecord) {
        self.write_record(now, TOKEN_TERMS, CURRENT_TOKEN, Some(records::encode(&term)));
    }

    /// The stamp and the record of a table's row about the current token.
    pub(super) fn current_record<T: DeserializeOwned>(&self, table: &str) -> Option<(u64, T)> {
        let cluster = self.networks.get(&*self.cluster_name)?;
        let entry = cluster.replica.get(&RowKey::shared(table, CURRENT_TOKEN))?;
        Some((entry.at, records::decode(entry.value.as_ref()?).ok()?))
    }
}
