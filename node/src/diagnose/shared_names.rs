//! Explains that recreating a container changes what a name leads to, in the same words for `why` and for `doctor`.

use super::{Fault, Reason, advice::RECREATE_SERVICE, list};
use crate::dns::shared_names::{Outcome, SharedName};

/// Describes the switch of a name for one or more containers from before the upgrade.
pub(super) fn switch(
    containers: &[String],
    SharedName { name, now, recreated }: &SharedName,
) -> Fault {
    let (subject, pronoun) =
        if containers.len() == 1 { ("container", "it is") } else { ("containers", "they are") };
    let what = format!(
        "in {subject} {}, the name {name} still leads to {}, as it did before netnode was upgraded. Once {pronoun} \
         recreated, {name} leads to {}",
        list(containers),
        describe(now, "another container"),
        describe(recreated, "the project's own container"),
    );
    let services = now.services();
    let stay = match services.first().filter(|_| services.len() == 1) {
        Some(service) => format!("To keep using {service}, replace {name} with {service}"),
        None => format!("To choose a server, replace {name} with its full name"),
    };
    let advice = format!(
        "{stay} in the container's settings. To switch, first copy any data that you need. In both cases, then run \
         `{RECREATE_SERVICE}`"
    );
    Reason::Setting.fault(what, advice)
}

/// Names the services that answer, or returns `container` if no service does.
fn describe(outcome: &Outcome, container: &str) -> String {
    match outcome.services() {
        services if services.is_empty() => container.to_owned(),
        services if services.len() == 1 => format!("service {}", list(services)),
        services => format!("services {}", list(services)),
    }
}
