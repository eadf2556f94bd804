//! Traces test packets through this host's firewalls, and explains drops.

use netnode_api::why::Step;
use netnode_kernel::Freshness;
use netnode_plan::{
    host::{
        firewall::{
            DOCKER_GATEWAY_BRIDGE, Hook,
            probes::{Dropper, Tool, Traffic},
        },
        links::BRIDGE_PREFIX,
    },
    records::{LinkName, Protocol},
};

use crate::diagnose::{Context, Reason, advice::DOCKER_RESTART_WARNING};

/// Builds a failed diagnostic step saying that `firewall` on `host` blocks some traffic. `subject` describes that
/// traffic, and `check` is the step's name.
pub(super) fn failure(check: &str, firewall: &str, host: &str, subject: &str) -> Step {
    Reason::Firewall.fail(check, format!("{firewall} on {host} blocks {subject}"))
}

/// Builds the diagnostic step for a firewall on `host` that blocks a port. `subject` describes the packets,
/// and `link` is their input interface.
pub(super) fn blocked_step(
    dropper: &Dropper,
    (host, link): (&str, &LinkName),
    subject: &str,
    (port, protocol): (u16, Protocol),
) -> Step {
    let step = failure("firewall", &dropper.name(), host, subject);
    if let Some(reason) = dropper.deliberate_block()
        && !matches!(dropper.tool, Tool::User { .. } | Tool::Netnode { .. })
    {
        return step.with_advice(format!("{reason}."));
    }
    let link = if link.as_str().starts_with(BRIDGE_PREFIX) { "nn-+" } else { link.as_str() };
    step.with_advice(match (&dropper.tool, &dropper.hook) {
        (Tool::User { .. }, _) => {
            "Change that rule if the connection should be allowed.".to_owned()
        }
        (Tool::Netnode { .. }, _) => {
            "Networks are isolated from each other. Attach both containers to the same \
         network, or use a published port."
                .to_owned()
        }
        (Tool::Ufw, Hook::Input) => {
            format!("Run `ufw allow in on {link} to any port {port} proto {protocol}` on {host}.")
        }
        (Tool::Firewalld { zone }, Hook::Input) => {
            let zone = zone.as_deref().unwrap_or("of the bridge");
            format!("Add port {port}/{protocol} to the firewalld zone {zone} on {host}.")
        }
        (_, Hook::Input) => format!(
            "Allow incoming traffic to port {port}/{protocol} on interface {link} of {host}."
        ),
        (Tool::Iptables { table, .. }, Hook::Prerouting) => {
            format!("Look for the rule with `iptables -t {table} -S PREROUTING` on {host}.")
        }
        (Tool::Iptables { is_legacy: false, .. } | Tool::Ufw, Hook::Forward) if link == DOCKER_GATEWAY_BRIDGE => format!(
            "The chain FORWARD drops them. If `iptables -S FORWARD` on {host} lacks Docker's rules, as after a flush, run \
             `systemctl restart docker`. {DOCKER_RESTART_WARNING}."
        ),
        _ => format!(
            "Run `netdbctl doctor` on {host}. If it reports no missing rules, look for a firewall \
         rule that blocks this specific connection."
        ),
    })
}

/// The name of the firewall that blocks connections from the routing mesh to containers of this host.
pub(super) async fn blocking_published_ports(context: &Context) -> Option<String> {
    let tested = context.endpoints.forwarding.test_forwarding(Freshness::Recent).await.ok()?;
    let mut all =
        tested.blocked.iter().filter(|it| it.traffic == Traffic::Published && !it.is_ipv6_only);
    all.next().map(|it| it.dropper.name())
}
