//! The parts of a fix, as rules that `netdbctl` can compare with those that the firewall already has.

use alloc::{format, string::String};

use crate::{Arguments, Step};

/// One change to a firewall.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum FirewallChange {
    /// Allows traffic in ufw.
    Ufw(UfwRule),
    /// Appends a rule to a chain of iptables.
    Append(IptablesRule),
    /// A step that doesn't depend on the existing rules.
    Other(Step),
}

impl FirewallChange {
    /// The step that makes the change.
    pub fn into_step(self) -> Step {
        match self {
            Self::Ufw(rule) if rule.is_route => {
                Step::Run(rule.command("allow").with("comment").with("netnode"))
            }
            Self::Ufw(rule) => Step::Run(rule.command("allow")),
            Self::Append(rule) => Step::Run(rule.command("-A", &rule.spec)),
            Self::Other(step) => step,
        }
    }
}

/// A rule of ufw, without its action and comment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UfwRule {
    pub(crate) is_route: bool,
    pub(crate) traffic: String,
}

impl UfwRule {
    /// The commands that would block exactly the same traffic.
    pub fn denials(&self) -> [Arguments; 2] {
        ["deny", "reject"].map(|action| self.command(action))
    }

    fn command(&self, action: &str) -> Arguments {
        let route = if self.is_route { "route" } else { "" };
        Arguments::split(&format!("ufw {route} {action} {}", self.traffic))
    }
}

/// A rule of iptables, without its position in the chain.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct IptablesRule {
    /// The program, with the option that selects the table.
    pub(crate) tool: String,
    pub(crate) chain: String,
    /// The matches and the target.
    pub(crate) spec: String,
}

impl IptablesRule {
    /// The command that prints the chain's policy and rules.
    pub fn list_chain(&self) -> Arguments {
        self.command("-S", "")
    }

    /// The step that inserts the rule before the rule with this number, unless the chain already contains it.
    pub fn insert_once(&self, number: u64) -> Step {
        Step::Unless(self.command("-C", &self.spec), self.insert(number))
    }

    pub(crate) fn insert(&self, number: u64) -> Arguments {
        self.command("-I", &format!("{number} {}", self.spec))
    }

    fn command(&self, operation: &str, rest: &str) -> Arguments {
        Arguments::split(&format!("{} {operation} {} {rest}", self.tool, self.chain))
    }
}

#[cfg(test)]
mod tests {
    use alloc::string::ToString;

    use super::*;
    use crate::{Allow, Firewall, Fix};

    fn first_change(firewall: Firewall) -> FirewallChange {
        Fix { firewall, allow: Allow::Egress { bridge: "br0".into() } }.changes().unwrap().remove(0)
    }

    #[test]
    fn the_denials_of_a_ufw_rule_differ_only_in_their_action() {
        let FirewallChange::Ufw(rule) = first_change(Firewall::Ufw) else {
            panic!("not a rule of ufw")
        };
        assert_eq!(
            rule.denials().map(|it| it.to_string()),
            ["ufw route deny in on br0", "ufw route reject in on br0"]
        );
    }

    #[test]
    fn an_iptables_rule_is_checked_and_inserted_in_its_own_table() {
        let (table, chain) = ("mangle".into(), "FORWARD".into());
        let change = first_change(Firewall::Iptables { v4: false, is_legacy: true, table, chain });
        let FirewallChange::Append(rule) = change else { panic!("the rule is not appended") };
        let command = |rest| Arguments::split(&format!("ip6tables-legacy -t mangle {rest}"));
        assert_eq!(rule.list_chain(), command("-S FORWARD"));
        assert_eq!(
            rule.insert_once(3),
            Step::Unless(
                command("-C FORWARD -i br0 -j ACCEPT"),
                command("-I FORWARD 3 -i br0 -j ACCEPT")
            )
        );
    }
}
