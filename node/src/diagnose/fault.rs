//! The cause of a failed probe, as `why` and `doctor` both report it.

use std::fmt;

use netnode_api::why::Step;
use serde::{Deserialize, Serialize};

/// The reason why a probe failed. Its text omits the host and container names, which the caller adds.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Fault {
    pub(super) cause: Reason,
    pub(super) what: String,
    /// One or more sentences, without the last full stop.
    pub(super) advice: String,
}

/// The kind of a failure. Its serialized name is sent to other hosts, and is the cause in the JSON output of `why`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Reason {
    Connection,
    DeadResolver,
    DefaultBridge,
    Endpoint,
    Firewall,
    Gateway,
    HostDown,
    InsideContainer,
    InternalNetwork,
    Link,
    ListenAddress,
    Loopback,
    NoCommonNetwork,
    NoListener,
    NoNat,
    /// The address is on a directly connected link, but no machine answers ARP or neighbour discovery.
    NoNeighbour,
    NoReadyBackend,
    NoRoute,
    NotAccepting,
    NotChecked,
    NotPublished,
    NotRunning,
    PacketLoss,
    Policy,
    PolicyPending,
    PortClosed,
    Redirect,
    ResolvConf,
    ResolverBlocked,
    ReverseRoute,
    Setting,
    SubnetOverlap,
    UnknownAddress,
    UnknownName,
    /// A cause that a host with a newer release has reported.
    #[serde(untagged)]
    Other(String),
}

impl Reason {
    pub(super) fn code(&self) -> String {
        serde_json::json!(self).as_str().unwrap_or_default().to_owned()
    }

    pub(super) fn fault(self, what: impl Into<String>, advice: impl Into<String>) -> Fault {
        Fault { cause: self, what: what.into(), advice: advice.into() }
    }

    /// Builds a failed step with this cause.
    pub(super) fn fail(&self, check: &str, detail: impl Into<String>) -> Step {
        Step::fail(check, &self.code(), detail)
    }
}

impl Fault {
    /// Converts the fault to a failed step in the output of `netdbctl why`. The message starts with `place`, a
    /// phrase such as "on host a".
    pub(super) fn step(&self, check: &str, place: &str) -> Step {
        self.step_after(check, &format!("{place}, "))
    }

    /// Like [`Self::step`], for a message that starts with any `prefix`.
    pub(super) fn step_after(&self, check: &str, prefix: &str) -> Step {
        let step = self.cause.fail(check, format!("{prefix}{}", self.what));
        step.with_advice(format!("{}.", self.advice))
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}. {}", self.what, self.advice)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn known_and_unknown_causes_from_other_hosts_keep_their_codes() {
        for (code, reason) in [("no-nat", Reason::NoNat), ("new", Reason::Other("new".into()))] {
            let sent = serde_json::json!({ "cause": code, "what": "a", "advice": "b" });
            let fault: Fault = serde_json::from_value(sent.clone()).unwrap();
            assert_eq!(fault.cause, reason);
            assert_eq!(fault.step("path", "here").cause.as_deref(), Some(code));
            assert_eq!(serde_json::json!(fault), sent);
        }
    }
}
