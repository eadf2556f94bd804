//! Handles answers from the tables that are provisional, because the container engine's API has not reported the
//! container's networks yet.
//!
//! The container may also be on one of the engine's own networks, where the same name exists and takes precedence. The
//! engine's description normally arrives within milliseconds of the container's start. After a reboot, Docker starts
//! containers before its API answers.

use std::{net::IpAddr, time::Duration};

use hickory_proto::{
    op::{Message, ResponseCode},
    rr::{RData, Record, RecordType},
};
use tokio::time::{Instant, sleep};

use super::Client;
use crate::{
    forward::{ForwardedQuery, Permit, Relayed},
    local::{self, Outcome, Scratch},
    names::{Certainty, Family, Names, Verdict},
    wire::{Via, text},
};

/// How long a name that the tables resolve waits for the container engine's API to report a container's networks, and
/// the polling interval during that wait.
const DESCRIPTION_TIMEOUT: Duration = Duration::from_millis(500);
pub(super) const CHECK_INTERVAL: Duration = Duration::from_millis(2);
/// The longest wait for the engine's resolver. It answers for its own names at once, but forwards other names to an
/// upstream that may be slow.
const OWN_RECORD_TIMEOUT: Duration = Duration::from_millis(250);
/// The TTL of Docker's own records. Its resolver also passes on the records of upstream resolvers.
const ENGINE_TTL_S: u32 = 600;

/// A name source that knows no names, so that a lookup in it classifies every name as external.
struct NoNames;

impl Names for NoNames {
    fn addresses(&self, _: &str, _: Family, _: &mut Vec<IpAddr>) -> Verdict {
        Verdict::NotOurs
    }

    fn pointers(&self, _: IpAddr, _: &mut Vec<String>) -> Verdict {
        Verdict::NoName
    }

    fn ttl(&self) -> u32 {
        0
    }

    fn may_forward(&self) -> bool {
        true
    }
}

/// Converts a raw query for forwarding to another resolver. Returns `None` if it is invalid or a reverse lookup.
pub(super) fn to_forwarded_query(query: &[u8], via: Via) -> Option<ForwardedQuery> {
    match local::answer(&NoNames, query, via, &mut Scratch::default(), &mut Vec::new()) {
        Outcome::Forward(asked) => Some(asked),
        Outcome::Answered | Outcome::Dropped | Outcome::Denied(_) => None,
    }
}

impl Client {
    /// Waits until the container's networks are known. Only a query that would fail waits for longer than
    /// [`DESCRIPTION_TIMEOUT`], because many programs exit if their first lookup fails. Returns `true` as soon as the name
    /// turns out to be one for the engine's resolver, which needs no details about the container.
    pub(super) async fn wait_for_networks(
        &self,
        (query, via): (&[u8], Via),
        permit: &Permit,
    ) -> bool {
        let (start, mut scratch) = (Instant::now(), Scratch::default());
        while Instant::now() + OWN_RECORD_TIMEOUT < permit.deadline() {
            let certainty = self.names.certainty();
            if certainty == Certainty::Final {
                break;
            }
            if certainty != Certainty::Joining {
                let mut out = Vec::new();
                let is_resolved =
                    match local::answer(&*self.names, query, via, &mut scratch, &mut out) {
                        Outcome::Forward(_) if self.is_open() => return true,
                        Outcome::Answered => Message::from_vec(&out)
                            .is_ok_and(|it| it.metadata.response_code == ResponseCode::NoError),
                        _ => false,
                    };
                if certainty != Certainty::Pending
                    || (is_resolved && start.elapsed() >= DESCRIPTION_TIMEOUT)
                {
                    break;
                }
            }
            sleep(CHECK_INTERVAL).await;
        }
        false
    }

    /// If the container's networks are still unknown, queries the engine's resolver, and returns that answer if it takes
    /// precedence over the tables.
    pub(super) async fn engine_override(
        &self,
        query: (&[u8], Via),
        permit: &Permit,
    ) -> Option<Vec<u8>> {
        if self.names.certainty() == Certainty::Final || !self.is_open() {
            return None;
        }
        let (engine, sandbox) = self.engine.as_ref().zip(self.sandbox.as_ref())?;
        let _turn = permit.try_activate()?;
        let Relayed::Response(answer) = engine.relay(sandbox, query, OWN_RECORD_TIMEOUT).await
        else {
            return None;
        };
        let (name, addresses) = engine_records(&Message::from_vec(&answer).ok()?)?;
        self.names.prefers_engine(&name, &addresses).then_some(answer)
    }
}

/// Returns the queried name and its addresses if the container engine's resolver answered from its own container
/// records, as opposed to relaying an upstream's answer.
fn engine_records(answer: &Message) -> Option<(String, Vec<IpAddr>)> {
    let query = answer.queries.first()?;
    let address = |record: &Record| match &record.data {
        _ if record.ttl != ENGINE_TTL_S => None,
        RData::A(address) => Some(IpAddr::V4(address.0)),
        RData::AAAA(address) => Some(IpAddr::V6(address.0)),
        _ => None,
    };
    let addresses: Vec<IpAddr> = answer.answers.iter().map(address).collect::<Option<_>>()?;
    // An empty AAAA answer without an SOA record is Docker's own answer for a container without IPv6. An upstream
    // resolver would have added an SOA record.
    let lacks_v6 = query.query_type == RecordType::AAAA
        && answer.metadata.response_code == ResponseCode::NoError
        && answer.authorities.is_empty();
    (!addresses.is_empty() || lacks_v6).then(|| (text::of_labels(query.name.iter()), addresses))
}

#[cfg(test)]
mod tests;
