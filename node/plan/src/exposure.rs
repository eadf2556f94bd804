//! Finds *gaps*: the ways in which a container's policy rules don't do what the user has written.

#[cfg(test)]
mod tests;

use alloc::{
    collections::{BTreeMap, BTreeSet},
    format,
    string::{String, ToString},
    vec::Vec,
};

use crate::{
    access::{
        ANY_SUBJECT, Identity, NONE, Ports, Rule, Rules, Source, Target, Workload, entries,
        normalise,
    },
    host::{firewall::Bind, publish::Published},
    records::{Direction, NetworkId, PolicyLabels},
    tables::catalog::Catalog,
};

/// A container with all of its networks and published ports.
#[derive(Clone, Debug, Default)]
pub struct Container {
    /// The name of the container's host.
    pub host: String,
    /// The overlays on which rules apply.
    pub overlays: Vec<Overlay>,
    /// All other networks.
    pub other_networks: Vec<OtherNetwork>,
    /// The ports that netnode or Docker publishes.
    pub published: Vec<Published>,
}

/// A container's endpoint on a network that supports policies.
#[derive(Clone, Debug)]
pub struct Overlay {
    id: NetworkId,
    network: String,
    /// The name by which a policy rule refers to this container and all of its replicas.
    subject: String,
    labels: PolicyLabels,
    workload: Workload,
    /// The ingress rules for this container, excluding the rules for the whole network.
    own: Option<Rules<Source>>,
    /// The directions (ingress, egress) in which this container has a rule that was added with `netdbctl policy`.
    stored: BTreeSet<Direction>,
}

/// A network on which ingress rules don't apply.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct OtherNetwork {
    /// The network's name.
    pub name: String,
    /// The destinations that the container can reach through the network, regardless of its egress rules.
    pub exit: Option<Exit>,
    /// Whether the network is a bridge of the container's own Compose project, so that the rule `project` admits its
    /// containers.
    #[serde(default)]
    pub is_projects: bool,
}

/// The destinations behind a network that doesn't apply egress rules.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Exit {
    /// The container's host, which has an address even on Docker's internal bridges.
    Host,
    /// Every destination.
    Anywhere,
}

/// A path that bypasses a container's policy rules.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Gap {
    /// The index of the container.
    pub container: usize,
    /// The direction of the affected rules.
    pub direction: Direction,
    /// Whether the bypass also defeats rules that apply to every container on a network, and not only the container's
    /// own rules.
    pub affects_all_rules: bool,
    /// A short name for the kind of gap.
    pub kind: &'static str,
    /// Describes the gap, and how to close it.
    pub text: String,
}

/// Finds the gaps in the rules of these containers, which may be on different hosts.
pub fn gaps(containers: &[Container]) -> Vec<Gap> {
    let mut gaps = different_replicas(containers);
    for (container, it) in containers.iter().enumerate() {
        let gap = |direction, (kind, text)| {
            let affects_all_rules = direction == Direction::Egress;
            Gap { container, direction, affects_all_rules, kind, text }
        };
        gaps.extend(it.ingress_gaps().into_iter().map(|it| gap(Direction::Ingress, it)));
        gaps.extend(it.egress_gaps().map(|it| gap(Direction::Egress, it)));
    }
    gaps
}

/// Describes the first mistake in a container's labels that makes a rule mean something else than the user intended.
pub fn label_mistake(labels: &PolicyLabels, published: &[Published]) -> Option<String> {
    let detached = labels.lists().find_map(|(direction, list)| {
        let text = detached_port(direction, &entries(list).map(Into::into).collect::<Vec<_>>())?;
        Some(format!("in its label netnode.{direction}, {text}"))
    });
    detached.or_else(|| {
        let rules = Rules::parse(labels.allow.as_deref())?.valid;
        let text = published.iter().find_map(|it| host_port_in_rule(&rules, published, it))?;
        Some(format!("in its label netnode.allow, {text}"))
    })
}

/// Warns about a port that is missing its colon, as in `web 5432`, because the rule then allows every port.
pub fn detached_port(direction: Direction, rules: &[String]) -> Option<String> {
    rules.iter().zip(rules.iter().skip(1)).find_map(|(peer, port)| {
        normalise(direction, port).err()?;
        let meant = normalise(direction, &format!("{peer}:{port}")).ok()?;
        Some(format!(
            "\"{peer} {port}\" allows {peer} on every port, because a space or comma separates rules. Write \"{meant}\""
        ))
    })
}

impl Overlay {
    /// Collects the rules of an endpoint. Returns `None` if the network doesn't support policies.
    pub fn new(
        (id, catalog): (NetworkId, &Catalog),
        subject: String,
        identity: Identity,
        labels: &PolicyLabels,
    ) -> Option<Self> {
        let record = &catalog.get(id).filter(|it| it.record.supports_policies())?.record;
        let names = identity.names().filter(|name| *name != ANY_SUBJECT);
        let rules: Vec<_> = names.flat_map(|name| catalog.rules_for(id, name)).collect();
        let ingress =
            rules.iter().filter(|it| it.direction == Direction::Ingress).map(|it| &*it.rule);
        let own = Rules::parse(ingress.chain(labels.allow.as_deref()));
        let stored = rules.iter().map(|it| it.direction).collect();
        let workload = Workload::new(identity, Some(labels), id, catalog);
        let (network, labels) = (record.name.to_string(), labels.clone());
        Some(Self { id, network, subject, labels, workload, own, stored })
    }

    /// Returns the rules in the container's ingress or egress policy label, in canonical spelling. Returns `None` if
    /// the label is missing.
    fn label(&self, direction: Direction) -> Option<BTreeSet<String>> {
        let canonical = |rule: &str| normalise(direction, rule).unwrap_or_else(|_| rule.into());
        let rules = entries(self.labels.rules(direction)?).map(canonical);
        Some(rules.filter(|it| it != NONE).collect())
    }
}

impl Container {
    /// Merges the rules of all the container's overlays. The merged rules govern its published ports and its egress.
    pub fn workload(&self) -> Workload {
        let mut all = Workload::default();
        self.overlays.iter().for_each(|it| all.add_rules_of(&it.workload));
        all
    }

    /// The ports that are published to other machines, but whose rules admit none of them.
    pub fn closed_ports(&self) -> Vec<&Published> {
        let Workload { ingress: Some(rules), covered, .. } = self.workload() else {
            return Vec::new();
        };
        let is_closed = |published: &&Published| {
            let ports = Ports::target_of(published);
            let applies = |to: Option<Ports>| to.is_none_or(|it| it.overlaps(ports));
            let admits = |it: &Rule<Source>| {
                matches!(it.peer, Source::Any | Source::Block(_)) && applies(it.ports)
            };
            !is_loopback(published)
                && covered.iter().any(applies)
                && !rules.valid.iter().any(admits)
        };
        self.published.iter().filter(is_closed).collect()
    }

    /// Finds the networks on which the container's own rules don't apply, and the rules that name a host port.
    /// Network-wide rules, such as `isolate`, are ignored, because they aren't meant to restrict other networks.
    fn ingress_gaps(&self) -> Vec<(&'static str, String)> {
        let own: Vec<_> = self.overlays.iter().flat_map(|it| &it.own).collect();
        let Some(all) = self.workload().ingress.filter(|_| !own.is_empty()) else {
            return Vec::new();
        };
        let admits = |source| all.valid.contains(&Rule::on(source, None));
        if admits(Source::Any) {
            return Vec::new();
        }
        let overlays = self.overlays.iter().filter(|it| it.workload.ingress.is_none());
        let overlays = overlays.map(|Overlay { network: name, subject, .. }| {
            format!(
                "no rule restricts it on network {name}, so every container there can connect. Run `netdbctl policy \
                 allow {name} none {subject}`, and then allow its clients on that network"
            )
        });
        let others =
            self.other_networks.iter().filter(|it| !(it.is_projects && admits(Source::Project)));
        let others = others.map(|OtherNetwork { name, is_projects, .. }| {
            let remedy = if *is_projects { ", or accept that with the rule `project`" } else { "" };
            format!(
                "it is also on network {name}, where rules don't apply, so every container there can connect. Remove it \
                 from that network and connect its clients to an overlay{remedy}"
            )
        });
        let rules = own.into_iter().flat_map(|it| it.valid.clone()).collect();
        let ports =
            self.published.iter().filter_map(|it| host_port_in_rule(&rules, &self.published, it));
        let networks = overlays.chain(others).map(|text| ("other-network", text));
        networks.chain(ports.map(|text| ("host-port", text))).collect()
    }

    fn egress_gaps(&self) -> impl Iterator<Item = (&'static str, String)> {
        let rules = self.workload().egress;
        let denies =
            move |peer| rules.as_ref().is_some_and(|it| !it.valid.contains(&Rule::on(peer, None)));
        self.other_networks.iter().filter_map(move |it| {
            let (what, remedy) = match it.exit.filter(|_| denies(Target::Any))? {
                Exit::Anywhere => ("any destination", ""),
                Exit::Host if denies(Target::Host) => ("its host", ", or accept that with the rule `host`"),
                Exit::Host => return None,
            };
            let text = format!(
                "it is also on network {}, through which it can reach {what}. Remove it from that network{remedy}",
                it.name
            );
            Some(("other-network", text))
        })
    }
}

/// Finds a rule that names the host's side of `published`, although no rule names the container's side.
fn host_port_in_rule(
    rules: &BTreeSet<Rule<Source>>,
    all: &[Published],
    published: &Published,
) -> Option<String> {
    let Published { front, to } = Some(published).filter(|it| !is_loopback(it))?;
    (0..front.count).find_map(|offset| {
        let [outer, inner] =
            [front.port, *to].map(|first| Some((front.protocol, first.saturating_add(offset))));
        let rule = rules.iter().find(|it| it.covers(outer))?;
        let is_meant = rules.iter().any(|it| it.covers(inner))
            || all.iter().any(|it| Ports::target_of(it).contains(outer));
        (!is_meant).then(|| {
            format!(
                "the rule `{rule}` names the host's port of {published}. Rules refer to the container's port; write `{}`",
                Rule::on(&rule.peer, inner)
            )
        })
    })
}

/// Whether a port is published only to the host's own processes.
pub fn is_loopback(published: &Published) -> bool {
    matches!(published.front.bind, Bind::Address(at) if at.is_loopback())
}

/// Finds replicas whose policy labels differ, as after `docker compose up` on only one host, and rules added with
/// `netdbctl policy` that restrict only some replicas.
fn different_replicas(containers: &[Container]) -> Vec<Gap> {
    let mut services = BTreeMap::<_, BTreeMap<_, Vec<_>>>::new();
    for (index, container) in containers.iter().enumerate() {
        for overlay in &container.overlays {
            for direction in [Direction::Ingress, Direction::Egress] {
                let label = overlay.label(direction);
                let has_only_commands = label.is_none() && overlay.stored.contains(&direction);
                let variants = services.entry((overlay.id, &overlay.subject, direction));
                let replicas = variants.or_default().entry((label, has_only_commands));
                replicas.or_default().push((index, container.host.as_str()));
            }
        }
    }
    let mut gaps = Vec::new();
    for ((_, subject, direction), variants) in services {
        for (variant, replicas) in variants.iter().filter(|(it, _)| **it != (None, false)) {
            // Report these replicas against the first group of replicas that has different rules. A group without any
            // rules sorts first, so it is chosen if it exists.
            let Some((other, there)) = variants.iter().find(|(other, _)| *other != variant) else {
                continue;
            };
            let hosts: BTreeSet<_> = there.iter().map(|(_, host)| *host).collect();
            let hosts = Vec::from_iter(hosts).join(", ");
            let text = if variant.0 == other.0 {
                format!(
                    "a command restricts it, but not its replicas on {hosts}. Repeat the command for {subject}"
                )
            } else {
                let how = if other.0.is_some() { "a different" } else { "no" };
                format!(
                    "its replicas on {hosts} have {how} netnode.{direction} label. Use the same labels on every host, \
                     and recreate the containers, for example with `docker compose up -d --no-deps SERVICE`"
                )
            };
            gaps.extend(replicas.iter().map(|(container, _)| Gap {
                container: *container,
                direction,
                affects_all_rules: false,
                kind: "replicas-differ",
                text: text.clone(),
            }));
        }
    }
    gaps
}
