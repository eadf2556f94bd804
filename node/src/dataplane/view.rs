//! The reconciler's cache of the kernel's namespaces and links. Applied actions update the cache, so the cost
//! of adding an endpoint does not grow with the number of endpoints.

use std::collections::BTreeSet;

use netnode_kernel::{Failure, Kernel, KernelError};
use netnode_plan::host::{
    desired::Desired,
    links::{Kind, Netns, Seen, Wanted},
    reconcile::{Action, Model, Obstacle, Part, Plan, plan},
};

use super::rejections::is_race;

/// If more link changes fail in one round, all namespaces are read again.
const MAX_LOCAL_FAILURES: usize = 64;

/// A cache of the kernel's network namespaces and their links.
#[derive(Debug, Default)]
pub(super) struct KernelView {
    model: Model,
    /// The sandboxes included in the latest partial read, or `None` after a full scan.
    last_read: Option<BTreeSet<String>>,
    /// The desired links that have changed since the previous plan. Set only if all other links are known to match the
    /// kernel, so that only these links need to be compared.
    changed_links: Option<Part>,
    /// The namespaces whose desired links or ruleset changed. Valid only while `changed_links` is set.
    changed: BTreeSet<Netns>,
}

impl KernelView {
    /// Reads the host's namespace, netnode's namespaces and all sandboxes in `wanted`.
    ///
    /// # Errors
    /// The kernel can't be read.
    pub(super) fn read_all(
        kernel: &mut impl Kernel,
        wanted: &Desired,
    ) -> Result<Self, KernelError> {
        let sandboxes = wanted.links.keys().filter_map(Netns::sandbox_path).map(str::to_owned);
        let model = Model::of(kernel.look(&sandboxes.collect())?);
        Ok(Self { model, ..Self::default() })
    }

    pub(super) fn seen(&self) -> &Seen {
        &self.model.seen
    }

    /// Whether the namespace was included in the latest read.
    pub(super) fn is_fresh(&self, at: &Netns) -> bool {
        let Some(last_read) = &self.last_read else { return true };
        matches!(at, Netns::Sandbox(path) if last_read.contains(path))
    }

    /// Rereads the host's namespace, netnode's namespaces and `sandboxes`. Other sandboxes keep their cached state.
    ///
    /// # Errors
    /// The kernel can't be read.
    pub(super) fn read_partial(
        &mut self,
        kernel: &mut impl Kernel,
        sandboxes: BTreeSet<String>,
    ) -> Result<(), KernelError> {
        let read = kernel.look(&sandboxes)?;
        let known = |at: &Netns| matches!(at, Netns::Sandbox(path) if !sandboxes.contains(path));
        self.model.seen.retain(|at, _| known(at));
        self.model.seen.extend(read);
        self.last_read = Some(sandboxes);
        Ok(())
    }

    /// Rereads the sandboxes that a plan affects, because their runtime may have replaced them without a
    /// notification. Returns false if another program's link outside a sandbox blocks the plan, in which case the
    /// caller must read all namespaces again.
    ///
    /// # Errors
    /// The kernel can't be read.
    pub(super) fn refresh(
        &mut self,
        kernel: &mut impl Kernel,
        plan: &Plan,
    ) -> Result<bool, KernelError> {
        let mut affected: BTreeSet<String> =
            plan.actions.iter().filter_map(Action::sandbox).map(str::to_owned).collect();
        for obstacle in &plan.obstacles {
            match obstacle {
                Obstacle::SandboxGone(path)
                | Obstacle::Foreign { at: Netns::Sandbox(path), .. } => {
                    affected.insert(path.clone());
                }
                Obstacle::Foreign { .. } => return Ok(false),
            }
        }
        for path in &affected {
            let place = Netns::Sandbox(path.clone());
            match kernel.look_into(path)? {
                Some(links) => self.model.seen.insert(place, links),
                None => self.model.seen.remove(&place),
            };
        }
        self.last_read = Some(affected);
        Ok(true)
    }

    /// Whether the last read covered all sandboxes.
    pub(super) fn is_full_scan(&self) -> bool {
        self.last_read.is_none()
    }

    /// Updates the cache after `steps` were attempted. Returns false if the caller must read all kernel state again,
    /// because an effect can't be predicted.
    ///
    /// Failures are normal while a runtime starts and stops containers, because it moves links and edits rules too. They
    /// must therefore not cost a read of every sandbox.
    ///
    /// # Errors
    /// The kernel can't be read.
    pub(super) fn record_attempt(
        &mut self,
        kernel: &mut impl Kernel,
        (steps, failures): (&[Action], &[Failure]),
        wanted: &Desired,
    ) -> Result<bool, KernelError> {
        self.last_read.get_or_insert_default();
        let failed: Vec<_> =
            failures.iter().map(|it| &it.action).filter(|it| changes_links(it)).collect();
        if failed.len() > MAX_LOCAL_FAILURES
            || !self.record(steps.iter().filter(|it| !failed.contains(it)), wanted)
        {
            return Ok(false);
        }
        // Apart from a race for the ruleset, a failure may mean that a cached link or sandbox is gone.
        if !failures.iter().all(|it| is_race(&it.error)) {
            let mut affected = self.last_read.take().unwrap_or_default();
            let edited = failures.iter().filter_map(|it| match &it.action {
                Action::Filter { at, .. } | Action::EndFlows { at, .. } => at.sandbox_path(),
                _ => None,
            });
            affected
                .extend(steps.iter().filter_map(Action::sandbox).chain(edited).map(str::to_owned));
            affected.retain(|path| wanted.links.contains_key(&Netns::Sandbox(path.clone())));
            self.read_partial(kernel, affected)?;
            self.changed_links = None;
        }
        Ok(true)
    }

    /// Records successful actions in the cache. Returns false if an effect is unpredictable.
    pub(super) fn record<'a>(
        &mut self,
        steps: impl IntoIterator<Item = &'a Action>,
        wanted: &Desired,
    ) -> bool {
        steps.into_iter().all(|step| self.can_predict(step, wanted) && self.apply(step))
    }

    fn can_predict(&self, step: &Action, wanted: &Desired) -> bool {
        match step {
            // The cache can record a new link, unless it is the link that policy routing uses. Routes refer to that
            // link by interface index, which has to be read from the kernel.
            Action::AddLink { at, name, link } => {
                let policy_link = wanted.policy.as_ref().map(|policy| (&Netns::Host, &policy.link));
                policy_link.is_none_or(|policy_link| {
                    policy_link != (at, name) && link.veth_peer() != Some(policy_link)
                })
            }
            // Removing a VLAN link also removes its child links, in any namespace.
            Action::RemoveLink { at, name } => {
                let link = self.model.seen.get(at).and_then(|links| links.get(name));
                !link.is_some_and(|link| matches!(link.kind, Some(Kind::Vlan { .. })))
            }
            _ => true,
        }
    }

    fn apply(&mut self, step: &Action) -> bool {
        // Add the sandbox to `last_read`, so that its ruleset's generation is checked again. Another program may have
        // changed the ruleset in the meantime.
        if let (Action::Filter { at: Netns::Sandbox(path), .. }, Some(last_read)) =
            (step, &mut self.last_read)
        {
            last_read.insert(path.clone());
        }
        !changes_links(step) || self.model.apply(step).is_ok()
    }

    /// Switches to a new desired state, and drops the sandboxes that it doesn't contain. If the kernel is
    /// known to match `before`, only the difference is planned.
    pub(super) fn set_desired(&mut self, wanted: &Desired, before: Option<&Desired>) {
        self.drop_outdated(&wanted.links, before.map_or(&Wanted::new(), |it| &it.links));
        let stays = |at: &Netns| !matches!(at, Netns::Sandbox(_)) || wanted.links.contains_key(at);
        self.changed_links = before.map(|before| Part::new(&before.links, &wanted.links));
        let Some(before) = before else { return self.model.seen.retain(|at, _| stays(at)) };
        let links = wanted.links.differences(&before.links).into_iter().map(|(at, ..)| at);
        let filters = wanted.firewalls.differences(&before.firewalls);
        self.changed = links.chain(filters.into_iter().map(|(at, ..)| at)).cloned().collect();
        for at in self.changed.iter().filter(|at| !stays(at)) {
            self.model.seen.remove(at);
        }
    }

    /// Drops each changed sandbox whose cached state lacks a handed-over link, so that it is read again. A plan ignores
    /// such a link, which would stay unconfigured until the periodic scan reaches its sandbox.
    fn drop_outdated(&mut self, wanted: &Wanted, before: &Wanted) {
        for (at, _, links) in wanted.differences(before) {
            let (Netns::Sandbox(_), Some(links)) = (at, links) else { continue };
            let Some(seen) = self.model.seen.get(at) else { continue };
            let mut moved = links.iter().filter(|(_, link)| link.handed_over);
            if moved.any(|(name, link)| seen.get(name).and_then(|it| it.mark) != Some(link.mark)) {
                self.model.seen.remove(at);
            }
        }
    }

    /// Whether the kernel matched the previous desired state, and nothing suggests that another program has changed it.
    pub(super) fn is_trusted(&self) -> bool {
        self.changed_links.is_some()
    }

    /// The namespaces whose rulesets may be out of date, or `None` if all must be checked.
    pub(super) fn possibly_stale(&self) -> Option<BTreeSet<Netns>> {
        self.changed_links.as_ref()?;
        let read = self.last_read.as_ref()?.iter().cloned().map(Netns::Sandbox);
        Some(read.chain(self.changed.iter().cloned()).collect())
    }

    /// Plans the actions that turn the cached links into the desired links.
    pub(super) fn plan(&self, wanted: &Wanted) -> Plan {
        match &self.changed_links {
            Some(changed_links) => changed_links.plan(&self.model.seen),
            None => plan(wanted, &self.model.seen),
        }
    }
}

/// Whether an action changes the state that a [`KernelView`] holds.
fn changes_links(action: &Action) -> bool {
    match action {
        Action::AddNamespace(_)
        | Action::RemoveNamespace(_)
        | Action::AddLink { .. }
        | Action::RemoveLink { .. }
        | Action::Change { .. } => true,
        Action::Filter { .. }
        | Action::Policy(_)
        | Action::EndFlows { .. }
        | Action::FlushConntrack { .. } => false,
    }
}

#[cfg(test)]
mod tests {
    use netnode_plan::{
        host::links::{Link, Mark, SeenLink},
        records::{EndpointId, LinkName, NetworkId},
    };

    use super::*;
    use crate::{
        dataplane::reconcile::{Comparer, reconcile},
        fake_kernel::Fake,
    };

    fn sandbox(number: u8) -> Netns {
        Netns::Sandbox(format!("/run/{number:02}"))
    }

    fn eth(number: u8) -> LinkName {
        LinkName::new(&format!("eth{number}")).unwrap()
    }

    fn add_endpoint(wanted: &mut Desired, number: u8, at: Netns) {
        let network = NetworkId([1; 16]);
        let mark = Mark::endpoint(network, EndpointId([number; 16]));
        let port = Link::new(mark, Kind::Veth { peer_at: at.clone(), peer: eth(number) }, 1450);
        wanted.add_link(Netns::Network(network), eth(number), port);
        let end = Link { handed_over: true, ..Link::new(mark, Kind::VethEnd, 1450) };
        wanted.add_link(at, eth(number), end);
    }

    #[test]
    fn each_periodic_scan_repairs_a_host_whose_sandboxes_exactly_fill_one_scan() {
        let (mut kernel, mut comparer) = (Fake::default(), Comparer::default());
        let mut wanted = Desired::default();
        for number in 1..=10 {
            let links = [(LinkName::new("lo").unwrap(), SeenLink::default())].into();
            kernel.model.seen.insert(sandbox(number), links);
            add_endpoint(&mut wanted, number, sandbox(number));
        }
        let wanted = wanted.into();
        assert!(comparer.compare(&mut kernel, &wanted).unwrap().is_settled());
        assert_eq!(Comparer::turns(&wanted), 1);
        for _ in 0..2 {
            kernel.model.seen.get_mut(&sandbox(1)).unwrap().get_mut(&eth(1)).unwrap().mtu = 1300;
            comparer.patrol(&mut kernel, &wanted).unwrap();
            assert_eq!(kernel.model.seen[&sandbox(1)][&eth(1)].mtu, 1450);
        }
    }

    #[test]
    fn a_link_that_a_runtime_moves_into_a_known_sandbox_is_configured_at_once() {
        for is_periodic in [false, true] {
            let (mut kernel, mut comparer) = (Fake::default(), Comparer::default());
            let mut wanted = Desired::default();
            // The first periodic scan doesn't reach the last of these sandboxes.
            for number in 1..=40 {
                let links = [(LinkName::new("lo").unwrap(), SeenLink::default())].into();
                kernel.model.seen.insert(sandbox(number), links);
                add_endpoint(&mut wanted, number, sandbox(number));
            }
            let mut waiting = wanted.clone();
            add_endpoint(&mut waiting, 41, Netns::Host);
            assert!(comparer.compare(&mut kernel, &waiting.into()).unwrap().is_settled());

            let seen = &mut kernel.model.seen;
            let link = seen.get_mut(&Netns::Host).unwrap().remove(&eth(41)).unwrap();
            seen.get_mut(&sandbox(40)).unwrap().insert(eth(41), SeenLink { mtu: 1300, ..link });
            add_endpoint(&mut wanted, 41, sandbox(40));
            let report = if is_periodic {
                comparer.patrol(&mut kernel, &wanted.clone().into())
            } else {
                comparer.follow(&mut kernel, &wanted.clone().into())
            };
            assert!(report.unwrap().obstacles.is_empty());
            assert_eq!(kernel.model.seen[&sandbox(40)][&eth(41)].mtu, 1450);
            assert_eq!(reconcile(&mut kernel, &wanted).unwrap().steps, 0);
        }
    }
}
