//! Resolves external names for a sandbox with egress rules.
//!
//! A denied query must never reach another resolver or the shared cache.

use std::net::IpAddr;

use hickory_proto::{op::Message, rr::RData};
use tokio::time::timeout_at;

use super::Client;
use crate::{
    Access, Policy,
    forward::{ForwardedQuery, Permit},
    limits::MAX_CNAMES,
    local,
    wire::{ede, rcode, reply, text},
};

impl Client {
    pub(super) fn is_open(&self) -> bool {
        matches!(*self.access.borrow(), Access::Open)
    }

    /// Waits until the sandbox's rules are known, or until the query's deadline.
    pub(super) async fn wait_for_rules(&self, permit: &Permit) {
        let mut access = self.access.clone();
        let known = access.wait_for(|access| !matches!(access, Access::Pending));
        let _ = timeout_at(permit.deadline(), known).await;
    }

    /// Resolves a query if the egress policy allows its name, and lets the sandbox connect to the resulting addresses.
    /// Otherwise, returns a negative response.
    pub(super) async fn resolve_restricted(
        &self,
        policy: &dyn Policy,
        asked: &ForwardedQuery,
        permit: &Permit,
    ) -> Vec<u8> {
        let (counters, mut out) = (self.forwarder.counters(), Vec::new());
        let name = asked.query().map(|query| text::of_labels(query.name.iter()));
        let Some(name) = name.clone().filter(|name| policy.may_resolve(name)) else {
            if let Some((observer, name)) = self.observer.as_ref().zip(name) {
                observer.denied(name);
            }
            counters.denied_by_policy.add(1);
            local::deny(&asked.head(), self.names.ttl(), &mut out);
            return out;
        };
        out = self.ask_upstreams(asked, permit, true).await;
        let Some((addresses, ttl_s)) = addresses_in(&out) else { return out };
        match timeout_at(permit.deadline(), policy.admit(&name, &addresses, ttl_s)).await {
            Ok(Ok(())) => out,
            _ => self.not_ready(asked),
        }
    }

    /// Passes a response that has any records to the observer, if it wants them.
    pub(super) fn observe(&self, asked: &ForwardedQuery, response: &[u8]) {
        if let Some(observer) = self.observer.as_ref().filter(|it| it.wants_answers())
            && let Some(query) = asked.query()
            && Message::from_vec(response).is_ok_and(|it| !it.answers.is_empty())
        {
            let (addresses, _) = addresses_in(response).unwrap_or_default();
            observer.resolved(text::of_labels(query.name.iter()), &addresses);
        }
    }

    /// The response when the rules are not in place by the deadline. Resolvers retry after SERVFAIL.
    pub(super) fn not_ready(&self, asked: &ForwardedQuery) -> Vec<u8> {
        self.forwarder.counters().policy_not_ready.add(1);
        let mut out = Vec::new();
        reply::failure(&asked.head(), rcode::SERV_FAIL, Some(ede::NOT_READY), &mut out);
        out
    }
}

/// The addresses at the end of a response's CNAME chain, and their longest TTL. Other records are ignored.
fn addresses_in(response: &[u8]) -> Option<(Vec<IpAddr>, u32)> {
    let response = Message::from_vec(response).ok()?;
    let mut name = &response.queries.first()?.name;
    for _ in 0..MAX_CNAMES {
        let target = response.answers.iter().find_map(|record| match &record.data {
            RData::CNAME(target) if record.name == *name => Some(&target.0),
            _ => None,
        });
        let Some(target) = target else { break };
        name = target;
    }
    let records = || response.answers.iter().filter(|record| record.name == *name);
    let addresses: Vec<_> = records().filter_map(|record| record.data.ip_addr()).collect();
    let ttl_s = records().map(|record| record.ttl).max()?;
    (!addresses.is_empty()).then_some((addresses, ttl_s))
}

#[cfg(test)]
mod tests {
    use hickory_proto::{
        op::{OpCode, Query},
        rr::{Name, Record, RecordType, rdata::CNAME},
    };

    use super::*;

    #[test]
    fn egress_is_allowed_only_to_addresses_at_the_end_of_a_cname_chain_of_limited_length() {
        let name = |n: usize| Name::from_ascii(format!("n{n}.example.")).unwrap();
        let record = |n, data| Record::from_rdata(name(n), 7, data);
        let admitted = |length: usize| {
            let mut response = Message::response(0, OpCode::Query);
            response.add_query(Query::query(name(0), RecordType::A));
            let chain = (0..length).rev().map(|n| record(n, RData::CNAME(CNAME(name(n + 1)))));
            response.answers.extend(chain);
            response.answers.push(record(length, RData::A("192.0.2.1".parse().unwrap())));
            response.answers.push(record(99, RData::A("192.0.2.99".parse().unwrap())));
            addresses_in(&response.to_vec().unwrap())
        };
        for length in [0, 1, MAX_CNAMES] {
            assert_eq!(admitted(length), Some((vec![[192, 0, 2, 1].into()], 7)));
        }
        assert_eq!(admitted(MAX_CNAMES + 1), None);
    }
}
