//! Makes the kernel what it should be, and makes sure that it is.

use std::{collections::BTreeMap, sync::Arc};

use netnode_plan::host::{
    desired::Desired,
    firewall,
    links::{Kind, Netns, Seen},
    policy,
    reconcile::{Action, Obstacle, Plan, plan_filters},
};

use super::{
    filters::{Filters, Step, is_kept},
    view::View,
};
use crate::kernel::{Failure, Kernel, KernelError};

/// How often is looked and acted before what is left is told: the kernel takes links away a moment after
/// their namespace went, and until then a name or a VNI is taken.
const ROUNDS: usize = 3;
/// The most sandboxes that a look in turn is at. Changes wait for it: a millisecond for each on a busy machine.
const TURN: usize = 32;

/// What came of it.
#[derive(Debug, Default)]
pub struct Report {
    /// Steps taken.
    pub steps: usize,
    /// Why something can't be had.
    pub obstacles: Vec<Obstacle>,
    /// Steps of the last round that failed.
    pub failures: Vec<Failure>,
    /// What the last look found still to do; nothing if all is as it should be.
    pub pending: Vec<Action>,
    /// Why endpoints with egress can't reach the outside.
    pub closed: Option<KernelError>,
}

impl Report {
    /// Whether the kernel is as it should be, as far as it can be.
    pub fn is_settled(&self) -> bool {
        self.pending.is_empty()
    }

    /// Whether nothing is left to do but what the kernel refused: whoever waits for the rest need not wait on.
    pub fn is_at_its_end(&self) -> bool {
        self.pending.len() <= self.failures.len()
    }
}

/// Compares, acts, and compares again until nothing is left to do or `ROUNDS` have passed.
///
/// # Errors
/// The kernel can't be read. What was done until then stays done.
pub fn reconcile(kernel: &mut impl Kernel, wanted: &Desired) -> Result<Report, KernelError> {
    let view = View::of(kernel, wanted)?;
    compare(kernel, wanted, &mut Filters::default(), view).map(|(report, _)| report)
}

/// The same from what is known; also what is there then.
fn compare(
    kernel: &mut impl Kernel,
    wanted: &Desired,
    kept: &mut Filters,
    mut view: View,
) -> Result<(Report, View), KernelError> {
    let mut report = Report::default();
    for round in 0..=ROUNDS {
        let seen = view.seen();
        // Rules come before the links that they guard.
        let filters = firewalls(kernel, &wanted.firewalls, seen)?;
        report.pending = plan_filters(&wanted.firewalls, &filters, seen);
        let rules_were_missing = !report.pending.is_empty();
        let plan = view.plan(&wanted.links);
        report.obstacles = plan.obstacles;
        let mut steps = kept.plan(kernel, &wanted.firewalls, &view)?;
        report.pending.extend(in_order(plan.actions, &mut steps));
        report.pending.extend(rules(kernel, wanted, seen)?);
        let end_led = kept.end_led(&wanted.firewalls, rules_were_missing);
        report.pending.extend(end_led.clone());
        let settled = report.is_settled();
        if settled {
            report.failures.clear();
        } else if round < ROUNDS {
            report.steps += report.pending.len();
            report.failures = act(kernel, &report.pending, wanted);
            kept.taken(steps, &report.failures);
            let failures: Vec<&Action> = report.failures.iter().map(|f| &f.action).collect();
            if end_led.as_ref().is_some_and(|end| !failures.contains(&end)) {
                kept.ended_led(&wanted.firewalls);
            }
        }
        // Not before the rules are there that keep others out.
        report.closed = kernel.forward(&wanted.forwarded(), seen).err();
        if settled || round == ROUNDS {
            break;
        }
        let known = report.failures.is_empty() && view.follow(&report.pending, wanted);
        if !known {
            view = View::of(kernel, wanted)?;
        }
    }
    Ok((report, view))
}

/// Takes all steps, rules first. Where one of these failed, no tunnel is made that nothing may pass in clear.
fn act(kernel: &mut impl Kernel, pending: &[Action], wanted: &Desired) -> Vec<Failure> {
    let Some(host) = wanted.firewalls.get(&Netns::Host).filter(|host| !host.sealed.is_empty())
    else {
        return kernel.act(pending);
    };
    let is_rule = |action: &&Action| matches!(action, Action::Filter { at: Netns::Host, .. });
    let (rules, others) = pending.split_at(pending.iter().take_while(is_rule).count());
    let mut failures = kernel.act(rules);
    let is_sealed = |action: &&Action| match action {
        Action::AddLink { link, .. } => {
            matches!(link.kind, Kind::Vxlan { port, .. } if host.sealed.contains(&port))
        }
        _ => false,
    };
    let others = others.iter().filter(|action| failures.is_empty() || !is_sealed(action));
    let others: Vec<Action> = others.cloned().collect();
    failures.extend(kernel.act(&others));
    failures
}

/// What has to be done about the host's policy routing.
fn rules(
    kernel: &mut impl Kernel,
    wanted: &Desired,
    seen: &Seen,
) -> Result<Vec<Action>, KernelError> {
    let none = BTreeMap::new();
    let links = seen.get(&Netns::Host).unwrap_or(&none);
    let changes =
        policy::plan(wanted.policy.as_ref(), &wanted.routing, &kernel.policy(links)?, links);
    Ok(changes.into_iter().map(Action::Policy).collect())
}

/// What is new is there before something leads to it, and nothing leads any more to what goes. The steps' actions are
/// moved, not copied: one of them may add a hundred thousand elements.
fn in_order(links: Vec<Action>, steps: &mut [Step]) -> impl Iterator<Item = Action> + use<> {
    let (go, come): (Vec<Action>, Vec<Action>) = links.into_iter().partition(Action::is_removal);
    let lead: Vec<Action> =
        steps.iter_mut().flat_map(|step| std::mem::take(&mut step.actions)).collect();
    come.into_iter().chain(lead).chain(go)
}

/// Compares as [`reconcile`] does, and remembers what was seen and done: the kernel is told what changes, and not asked
/// each time for all that it has.
#[derive(Debug, Default)]
pub struct Comparer {
    /// As it was left, if all was as it should be.
    settled: Option<Settled>,
    kept: Filters,
    /// The sandbox that was looked at last in its turn.
    last: Option<Netns>,
}

#[derive(Debug)]
struct Settled {
    view: View,
    wanted: Arc<Desired>,
    /// All links are there.
    complete: bool,
}

impl Comparer {
    /// With a look at everything.
    ///
    /// # Errors
    /// As [`reconcile`].
    pub fn compare(
        &mut self,
        kernel: &mut impl Kernel,
        wanted: &Arc<Desired>,
    ) -> Result<Report, KernelError> {
        self.settled = None;
        let view = View::of(kernel, wanted)?;
        self.compare_with(kernel, wanted, view)
    }

    /// With a look at what all sandboxes share, and at those whose turn it is, if all was as it should be.
    ///
    /// # Errors
    /// As [`reconcile`].
    pub fn patrol(
        &mut self,
        kernel: &mut impl Kernel,
        wanted: &Arc<Desired>,
    ) -> Result<Report, KernelError> {
        let Some(Settled { mut view, .. }) = self.settled.take() else {
            return self.compare(kernel, wanted);
        };
        let after = self.last.take();
        let rest = wanted.links.keys().filter(|place| Some(*place) > after.as_ref());
        let turn: Vec<&Netns> = rest.filter(|place| is_kept(place)).take(TURN).collect();
        // After the last one the first follows.
        self.last = turn.last().filter(|_| turn.len() == TURN).map(|place| (*place).clone());
        // One that was missing may be back.
        let missing = wanted.links.keys().filter(|place| !view.seen().contains_key(place));
        let paths = turn.into_iter().chain(missing).filter_map(|place| match place {
            Netns::Sandbox(path) => Some(path.clone()),
            _ => None,
        });
        let paths = paths.collect();
        view.turn_to(wanted, None);
        view.look_at(kernel, paths)?;
        self.compare_with(kernel, wanted, view)
    }

    /// How many looks in turn see all sandboxes.
    pub fn turns(wanted: &Desired) -> usize {
        wanted.links.keys().filter(|place| is_kept(place)).count().div_ceil(TURN).max(1)
    }

    /// With a look only at sandboxes that something changes in, if nobody has disturbed what is there.
    ///
    /// # Errors
    /// As [`reconcile`].
    pub fn follow(
        &mut self,
        kernel: &mut impl Kernel,
        wanted: &Arc<Desired>,
    ) -> Result<Report, KernelError> {
        let Some(mut settled) = self.settled.take() else { return self.compare(kernel, wanted) };
        let before = settled.complete.then_some(&*settled.wanted);
        settled.view.turn_to(wanted, before);
        let plan = settled.view.plan(&wanted.links);
        if let Some(steps) = self.only_entries(&settled, wanted, &plan) {
            return match self.tell(kernel, wanted, settled, plan.actions, steps) {
                Some(report) => Ok(report),
                None => self.compare(kernel, wanted),
            };
        }
        // What was known may have gone without a word: then a look at everything tells.
        if let Ok(true) = settled.view.refresh(kernel, &plan)
            && let Ok(report) = self.compare_with(kernel, wanted, settled.view)
        {
            return Ok(report);
        }
        self.compare(kernel, wanted)
    }

    fn compare_with(
        &mut self,
        kernel: &mut impl Kernel,
        wanted: &Arc<Desired>,
        view: View,
    ) -> Result<Report, KernelError> {
        let (report, view) = compare(kernel, wanted, &mut self.kept, view)?;
        if report.is_settled() && report.closed.is_none() {
            let (wanted, complete) = (Arc::clone(wanted), report.obstacles.is_empty());
            self.settled = Some(Settled { view, wanted, complete });
        }
        Ok(report)
    }

    /// While only entries change, which is what happens all day for endpoints elsewhere, nothing is asked at all: the
    /// steps of packet filters that go with it.
    fn only_entries(&self, settled: &Settled, wanted: &Desired, plan: &Plan) -> Option<Vec<Step>> {
        let alike = settled.wanted.policy == wanted.policy
            && settled.wanted.routing == wanted.routing
            && settled.complete
            && plan.obstacles.is_empty()
            && plan.actions.iter().all(Action::is_entry);
        alike.then(|| self.kept.follow(&wanted.firewalls, &settled.wanted.firewalls)).flatten()
    }

    fn tell(
        &mut self,
        kernel: &mut impl Kernel,
        wanted: &Arc<Desired>,
        mut settled: Settled,
        entries: Vec<Action>,
        mut steps: Vec<Step>,
    ) -> Option<Report> {
        let actions: Vec<Action> = in_order(entries, &mut steps).collect();
        let failures = kernel.act(&actions);
        self.kept.taken(steps, &failures);
        if !failures.is_empty() || !settled.view.tell(&actions, wanted) {
            return None;
        }
        settled.wanted = Arc::clone(wanted);
        self.settled = Some(settled);
        Some(Report { steps: actions.len(), ..Report::default() })
    }
}

/// The packet filters that there is a want of, but for those that are kept apart. That of a namespace which is not
/// there yet has time until it is.
fn firewalls(
    kernel: &mut impl Kernel,
    wanted: &firewall::Wanted,
    seen: &Seen,
) -> Result<firewall::Seen, KernelError> {
    let mut filters = firewall::Seen::new();
    let known = |at: &Netns| !is_kept(at) && seen.contains_key(at);
    for (at, firewall) in wanted.iter().filter(|(at, _)| known(at)) {
        match kernel.firewall(at) {
            Ok(found) => drop(filters.insert(at.clone(), found)),
            // A kernel without a packet filter has nothing of ours in it.
            Err(_) if firewall.is_empty() => {}
            Err(error) => return Err(error),
        }
    }
    Ok(filters)
}

#[cfg(test)]
mod tests {
    use netnode_plan::{
        host::links::{Kind, Link, Links, Mark, SeenLink, Wanted},
        records::{Family, LinkName, Mac, NetworkId},
    };

    use super::*;
    use crate::kernel::Fake;

    const NETWORK: NetworkId = NetworkId([1; 16]);

    fn wanted(macs: &[u8]) -> Desired {
        let kind =
            Kind::Vxlan { vni: 7, port: 4789, local: [192, 0, 2, 1].into(), low_ports: false };
        let mut link = Link::new(Mark::network(NETWORK), kind, 1450);
        for last in macs {
            link.fdb_remote.insert(Mac([2, 0, 0, 0, 0, *last]), [192, 0, 2, 2].into());
        }
        let links = Links::from([(LinkName::new("vxlan0").unwrap(), link)]);
        Wanted::from([(Netns::Network(NETWORK), links)]).into()
    }

    #[test]
    fn entries_are_told_without_a_look_and_are_what_a_look_finds() {
        let (mut kernel, mut comparer) = (Fake::default(), Comparer::default());
        assert!(comparer.compare(&mut kernel, &wanted(&[1]).into()).unwrap().steps > 1);
        for (macs, steps) in [(&[1, 2, 3][..], 2), (&[3], 2), (&[3], 0)] {
            let looks = kernel.looks;
            let report = comparer.follow(&mut kernel, &wanted(macs).into()).unwrap();
            assert_eq!((report.steps, report.is_settled()), (steps, true));
            assert_eq!(kernel.looks, looks);
            assert_eq!(reconcile(&mut kernel, &wanted(macs)).unwrap().steps, 0);
        }
    }

    #[test]
    fn a_sealed_tunnel_waits_for_its_rules() {
        let mut wanted = wanted(&[]);
        let sealed = firewall::Firewall { sealed: [4789].into(), ..firewall::Firewall::default() };
        wanted.firewalls.insert(Netns::Host, sealed.clone());
        let mut kernel = Fake::default();
        kernel.firewall(&Netns::Host).unwrap();
        let edits = firewall::edits(&sealed, &firewall::SeenFirewall::default(), &BTreeMap::new());
        let rules =
            |generation| Action::Filter { at: Netns::Host, generation, edits: edits.clone() };
        let link = wanted.links[&Netns::Network(NETWORK)].values().next().unwrap().clone();
        let name = LinkName::new("vxlan0").unwrap();
        let tunnel = Action::AddLink { at: Netns::Host, name, link: Box::new(link) };
        // Somebody changed the packet filter since it was looked at.
        let failures = act(&mut kernel, &[rules(7), tunnel.clone()], &wanted);
        assert_eq!((failures.len(), kernel.model.seen[&Netns::Host].len()), (1, 0));
        let failures = act(&mut kernel, &[rules(0), tunnel], &wanted);
        assert_eq!((failures.len(), kernel.model.seen[&Netns::Host].len()), (0, 1));
    }

    #[test]
    fn rules_of_routing_come_once_their_link_is_there_and_go() {
        let (mut kernel, mut comparer) = (Fake::default(), Comparer::default());
        let name = LinkName::new("mesh0").unwrap();
        let link = Link::new(Mark::network(NETWORK), Kind::Bridge, 1450);
        let links = Links::from([(name.clone(), link)]);
        let mut wanted: Desired = Wanted::from([(Netns::Host, links)]).into();
        comparer.compare(&mut kernel, &wanted.clone().into()).unwrap();
        wanted.policy = Some(policy::Policy { link: name, families: [Family::V4].into() });
        let report = comparer.follow(&mut kernel, &wanted.clone().into()).unwrap();
        assert_eq!((report.steps, report.is_settled()), (4, true));
        assert_eq!(kernel.model.policy.rules.len(), 3);
        // One that another process left is none that this one wants.
        let mut anew = Comparer::default();
        wanted.policy = None;
        assert_eq!(anew.compare(&mut kernel, &wanted.clone().into()).unwrap().steps, 4);
        assert_eq!(kernel.model.policy, policy::Seen::default());
    }

    /// Beside what is wanted of the network, a pair that leads from it to a sandbox.
    fn with_sandbox(macs: &[u8], path: &str) -> Desired {
        let mut more = wanted(macs);
        let (at, name) = (Netns::Sandbox(path.into()), LinkName::new("eth0").unwrap());
        let kind = Kind::Veth { peer_at: at.clone(), peer: name.clone() };
        let port = Link::new(Mark::network(NETWORK), kind, 1450);
        more.add_link(Netns::Network(NETWORK), LinkName::new("p1").unwrap(), port);
        let end = Link::new(Mark::network(NETWORK), Kind::VethEnd, 1450);
        more.add_link(at, name, end);
        more
    }

    #[test]
    fn of_sandboxes_only_that_which_changes_is_looked_at() {
        let (mut kernel, mut comparer) = (Fake::default(), Comparer::default());
        comparer.follow(&mut kernel, &wanted(&[1]).into()).unwrap();
        let looks = kernel.looks;
        let more = with_sandbox(&[1], "/run/1");
        // One that is gone, and still is.
        for _ in 0..2 {
            let report = comparer.follow(&mut kernel, &more.clone().into()).unwrap();
            assert_eq!(report.obstacles, [Obstacle::SandboxGone("/run/1".into())]);
        }
        // Its runtime may bring it back without a word, also as another one.
        for _ in 0..2 {
            let lo = LinkName::new("lo").unwrap();
            kernel
                .model
                .seen
                .insert(Netns::Sandbox("/run/1".into()), [(lo, SeenLink::default())].into());
            let report = comparer.follow(&mut kernel, &more.clone().into()).unwrap();
            assert!(report.steps > 0 && report.is_settled() && report.obstacles.is_empty());
            assert_eq!(kernel.looks, looks);
            assert_eq!(reconcile(&mut kernel, &more).unwrap().steps, 0);
            kernel.looks = looks;
            comparer.follow(&mut kernel, &wanted(&[1]).into()).unwrap();
        }
        assert_eq!(kernel.looks, looks);
    }

    #[test]
    fn sandboxes_are_looked_at_in_turn() {
        let (mut kernel, mut comparer) = (Fake::default(), Comparer::default());
        let path = |n| format!("/run/{n:03}");
        let mut all = wanted(&[]);
        for n in 0..2 * TURN + 3 {
            let lo = [(LinkName::new("lo").unwrap(), SeenLink::default())].into();
            kernel.model.seen.insert(Netns::Sandbox(path(n)), lo);
            let more = with_sandbox(&[], &path(n)).links;
            all.links.insert_all(&more.filtered(|at, _| matches!(at, Netns::Sandbox(_))));
            let end = LinkName::new(&format!("p{n}")).unwrap();
            let (at, peer) = (Netns::Sandbox(path(n)), LinkName::new("eth0").unwrap());
            let port = Link::new(Mark::network(NETWORK), Kind::Veth { peer_at: at, peer }, 1450);
            all.links.get_mut(&Netns::Network(NETWORK)).unwrap().insert(end, port);
        }
        let all = Arc::new(all);
        assert!(comparer.compare(&mut kernel, &all).unwrap().is_settled());
        assert_eq!(Comparer::turns(&all), 3);
        for broken in [0, TURN, 2 * TURN + 2, 1] {
            let link = LinkName::new("eth0").unwrap();
            let there = Netns::Sandbox(path(broken));
            kernel.model.seen.get_mut(&there).unwrap().get_mut(&link).unwrap().mtu = 9;
            let steps = (0..3).map(|_| comparer.patrol(&mut kernel, &all).unwrap().steps);
            assert_eq!(steps.sum::<usize>(), 1, "{broken}");
            assert_eq!(reconcile(&mut kernel, &all).unwrap().steps, 0);
        }
    }

    #[test]
    fn what_lies_on_a_vlan_that_goes_is_looked_at() {
        let vlan = |id| {
            let kind = Kind::Vlan { parent: LinkName::new("eth0").unwrap(), id };
            let links =
                [(LinkName::new("v").unwrap(), Link::new(Mark::network(NETWORK), kind, 1500))];
            Desired::from(Wanted::from([(Netns::Host, links.into())]))
        };
        let (mut kernel, mut comparer) = (Fake::default(), Comparer::default());
        comparer.follow(&mut kernel, &vlan(41).into()).unwrap();
        let looks = kernel.looks;
        comparer.follow(&mut kernel, &vlan(42).into()).unwrap();
        assert!(kernel.looks > looks);
    }

    #[test]
    fn where_a_step_fails_everything_is_looked_at() {
        let (mut kernel, mut comparer) = (Fake::default(), Comparer::default());
        comparer.follow(&mut kernel, &wanted(&[1]).into()).unwrap();
        let looks = kernel.looks;
        // Somebody else was quicker, and the kernel refuses a second one of that name.
        let name = LinkName::new("p1").unwrap();
        let links = kernel.model.seen.get_mut(&Netns::Network(NETWORK)).unwrap();
        links.insert(name, SeenLink::default());
        let lo = LinkName::new("lo").unwrap();
        kernel
            .model
            .seen
            .insert(Netns::Sandbox("/run/1".into()), [(lo, SeenLink::default())].into());
        let report = comparer.follow(&mut kernel, &with_sandbox(&[1], "/run/1").into()).unwrap();
        assert!(matches!(&report.obstacles[..], [Obstacle::Foreign { .. }]), "{report:?}");
        assert!(kernel.looks > looks);
    }
}
