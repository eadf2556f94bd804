//! Resolves a name that is not in the tables.
//!
//! Each sandbox uses one kind of upstream at a time, and there is no fallback if that fails. Querying another resolver
//! would bypass a VPN's kill switch or a filtering resolver.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::{Client, provisional::CHECK_INTERVAL};
use crate::{
    Upstreams,
    forward::{ForwardedQuery, Permit, Relayed, ask_servers},
    local::{self, Outcome, Scratch},
    wire::{Via, ede, rcode, reply},
};

/// The longest wait for the engine's resolver. Docker tries up to three servers for four seconds each.
const ENGINE_TIMEOUT: Duration = Duration::from_secs(13);
/// The wait for that resolver if it can't forward, and therefore answers only from its own tables.
const ENGINE_TABLES_TIMEOUT: Duration = Duration::from_millis(250);

impl Client {
    /// Whether a query is about a name that is not in the tables.
    pub(crate) fn is_external(&self, query: &[u8]) -> bool {
        let (names, scratch) = (self.names.as_ref(), &mut Scratch::default());
        matches!(
            local::answer(names, query, Via::Udp, scratch, &mut Vec::new()),
            Outcome::Forward(_)
        )
    }

    /// Relays a query to the container engine's resolver, and returns its response. Returns `None` if the sandbox has
    /// no such resolver at the moment. If the caller has a negative response ready (`can_deny`), a failure of the
    /// resolver also yields `None`.
    pub(super) async fn ask_engine(
        &self,
        query: (&[u8], Via),
        asked: &ForwardedQuery,
        can_deny: bool,
    ) -> Option<Vec<u8>> {
        let (engine, sandbox) = self.engine.as_ref().zip(self.sandbox.as_ref())?;
        if !engine.may_answer() && self.names.upstreams(false) != Upstreams::EngineOnly {
            return None;
        }
        let relayed = tokio::select! {
            biased;
            relayed = engine.relay(sandbox, query, ENGINE_TIMEOUT) => relayed,
            () = self.engine_cannot_forward(), if self.names.may_lack_gateway() => return None,
        };
        let response = match relayed {
            Relayed::Response(response) if !is_failure(&response) => return Some(response),
            Relayed::Absent => return None,
            _ if can_deny => return None,
            Relayed::Response(_) if self.names.may_lack_gateway() => return None,
            Relayed::Response(response) => response,
            Relayed::TimedOut => failure(asked),
        };
        self.forwarder.suspect_upstreams();
        Some(response)
    }

    /// Completes when the sandbox is known to have no gateway, and the engine has had time to answer from its tables.
    /// Docker 20.10 sends no response if it has no route to any upstream resolver.
    async fn engine_cannot_forward(&self) {
        sleep(ENGINE_TABLES_TIMEOUT).await;
        while matches!(self.names.upstreams(false), Upstreams::Pending | Upstreams::EngineOnly) {
            sleep(ENGINE_TABLES_TIMEOUT).await;
        }
    }

    /// Queries the sandbox's upstream resolvers directly, bypassing the container engine's resolver.
    pub(super) async fn ask_upstreams(
        &self,
        asked: &ForwardedQuery,
        permit: &Permit,
        is_restricted: bool,
    ) -> Vec<u8> {
        loop {
            match self.names.upstreams(is_restricted) {
                Upstreams::Host => {
                    let mut out = Vec::new();
                    if !self.forwarder.answer_from_cache(asked, &mut out) {
                        return self.forwarder.ask(asked, permit).await;
                    }
                    self.forwarder.counters().answered_from_cache.add(1);
                    return out;
                }
                Upstreams::Own(servers) => {
                    let answer = ask_servers(&servers, self.sandbox.as_deref(), asked).await;
                    return answer.unwrap_or_else(|| failure(asked));
                }
                Upstreams::Pending if Instant::now() < permit.deadline() => {
                    sleep(CHECK_INTERVAL).await;
                }
                Upstreams::Pending | Upstreams::EngineOnly => return failure(asked),
            }
        }
    }
}

/// Whether a response is neither an answer nor NXDOMAIN. The code is in the low bits of its fourth byte.
fn is_failure(response: &[u8]) -> bool {
    let code = response.get(3).map(|flags| u16::from(flags & 0x0f));
    !matches!(code, Some(rcode::NO_ERROR | rcode::NX_DOMAIN))
}

fn failure(asked: &ForwardedQuery) -> Vec<u8> {
    let mut out = Vec::new();
    reply::failure(&asked.head(), rcode::SERV_FAIL, Some(ede::NO_REACHABLE_AUTHORITY), &mut out);
    out
}
