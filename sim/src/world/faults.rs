//! The faults that a scenario can inject: killed and stopped nodes, cut links, paused processes, wrong clocks and lost
//! disks.

use std::time::Duration;

use netdb_core::node::Farewell;
use netdb_gossip_core::{identity::Name, time::Time};

use super::{
    Sabotage, World, impairments::Bursts, internet::Internet, machine::Power, streams,
    wiretap::Wiretap,
};
use crate::broken::Outcome;

/// The ways to stop a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stop {
    /// `kill -9`: the host stays up, and its kernel refuses connections.
    Kill,
    /// The host loses power: nothing answers.
    PowerOff,
    /// SIGTERM: the node announces that it is restarting, and exits once its peers have received the announcement, or
    /// after a second at most.
    Terminate,
    /// The host shuts down: the node withdraws its rows first.
    ShutDown,
    /// The node leaves the cluster permanently.
    Leave,
}

/// The disk that a node finds when it starts again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Disk {
    /// The disk keeps all durable data.
    Kept,
    /// The disk is empty, so the host joins the cluster again with its old identity.
    Wiped,
    /// The copy that [`World::copy_disk`] took.
    Older,
}

/// The time allowed for a stopping node to notify its peers.
const FAREWELL_TIMEOUT: Duration = Duration::from_secs(1);

impl World {
    /// Ends a host's node.
    pub fn stop(&mut self, host: usize, how: Stop) -> Outcome {
        let how_told = match how {
            Stop::Kill | Stop::PowerOff => None,
            Stop::Terminate => Some(Farewell::Restarting),
            Stop::ShutDown => Some(Farewell::ShuttingDown),
            Stop::Leave => Some(Farewell::Leaving),
        };
        self.note(format_args!("stop      n{host} {how:?}"));
        self.has_had_fault = true;
        self.mark_disturbed(host, self.now() + FAREWELL_TIMEOUT);
        if let Some(farewell) = how_told {
            if farewell != Farewell::Restarting
                && let Some(entry) = self.hosts.get_mut(host)
            {
                entry.has_withdrawn = true;
                self.ledger.withdrawn(entry.id);
            }
            self.on(host, |node, now| node.farewell(now, farewell))?;
            let deadline = self.now() + FAREWELL_TIMEOUT;
            let drained =
                |world: &Self| world.node(host).is_none_or(netdb_core::node::Node::is_drained);
            if !drained(self) {
                self.run_while(deadline, |world| !drained(world))?;
            }
        }
        let power = if how == Stop::PowerOff { Power::Off } else { Power::Dead };
        let behind = self.fabric.disk_is_behind(host);
        self.fabric.stop(host, power, how_told.is_some());
        for probe in &mut self.probes {
            probe.missing.remove(&host);
        }
        if let Some(view) = self.views.get_mut(host) {
            *view = None;
        }
        let Some(entry) = self.hosts.get_mut(host) else { return Ok(()) };
        entry.record_generation();
        entry.node = None;
        entry.ipam = None;
        entry.watch = None;
        self.ledger.gone(host, entry.id);
        if behind {
            // The node died with commits that were not durable yet. If another disk was lost earlier, those commits may
            // have held the last copy of some writes, so stop requiring those writes to survive.
            self.exempt_lost_writes();
        }
        if how == Stop::Leave
            && let Some(entry) = self.hosts.get_mut(host)
        {
            entry.member = false;
            entry.attached.clear();
            self.fabric.replace_disk(host, super::content::Content::default());
        }
        Ok(())
    }

    /// Restarts a host's node, first killing it if it is running or paused. A host with an empty disk must
    /// rejoin, and stays down if no node admits it.
    pub fn restart(&mut self, host: usize, disk: Disk) -> Outcome {
        if self.node(host).is_some() {
            self.stop(host, Stop::Kill)?;
        }
        let Some(entry) = self.hosts.get(host) else { return Ok(()) };
        let (member, copy) = (entry.member, entry.copy.clone());
        match (disk, copy) {
            (Disk::Older, Some(copy)) if member => {
                self.note(format_args!("disk      n{host} older"));
                self.exempt_lost_writes();
                self.mark_outdated(&[host]);
                self.fabric.replace_disk(host, copy);
                self.boot(host)
            }
            (Disk::Kept, _) if member => self.boot(host),
            _ => self.rejoin(host),
        }
    }

    /// Replaces a stopped host with a machine that has the same address and a new identity, and joins it to
    /// the cluster.
    pub fn replace_machine(&mut self, host: usize) -> Outcome {
        let serial = self.draws.any();
        if let Some(entry) = self.hosts.get_mut(host) {
            self.by_id.remove(&entry.id);
            entry.renew_identity(&self.options, serial);
            self.by_id.insert(entry.id, host);
        }
        self.rejoin(host)
    }

    fn rejoin(&mut self, host: usize) -> Outcome {
        self.note(format_args!("disk      n{host} empty"));
        self.exempt_lost_writes();
        self.fabric.replace_disk(host, super::content::Content::default());
        if let Some(entry) = self.hosts.get_mut(host) {
            entry.member = false;
            entry.attached.clear();
        }
        self.end_containers(host);
        let mut vouchers = self.running();
        self.draws.shuffle(&mut vouchers);
        for via in vouchers {
            match self.try_join(host, via)? {
                Ok(()) => return Ok(()),
                Err(refusal) => self.note(format_args!("refused   n{host} by n{via}: {refusal}")),
            }
        }
        Ok(())
    }

    /// Exempts the writes that no running node holds, in all networks, from the check that acknowledged writes survive.
    /// Called after a fault has destroyed disk data.
    fn exempt_lost_writes(&mut self) {
        for network in self.ledger.networks() {
            self.excuse(&network);
        }
    }

    /// Exempts the writes in `network` that no running node holds from the check that acknowledged writes survive.
    pub(crate) fn excuse(&mut self, network: &Name) {
        let hosts = self.attached(network);
        let held: Vec<_> = hosts.iter().map(|host| self.held_rows(*host, network)).collect();
        self.ledger.excuse(network, |row, dot| {
            held.iter().any(|rows| rows.get(row).is_some_and(|entry| entry.dot == *dot))
        });
    }

    /// Copies a host's disk, for a later start from it.
    pub fn copy_disk(&mut self, host: usize) {
        self.note(format_args!("disk      n{host} copied"));
        let copy = self.fabric.disk(host);
        if let Some(entry) = self.hosts.get_mut(host) {
            entry.copy = Some(copy);
        }
    }

    /// Partitions the hosts; see [`Cuts::partition`](super::cuts::Cuts::partition).
    pub fn partition(&mut self, groups: &[Vec<usize>]) {
        self.has_had_fault = true;
        self.all_disturbed_at = self.now();
        self.note(format_args!("partition {groups:?}"));
        self.fabric.cuts.partition(groups);
    }

    /// Blocks packets from one host to another, in that direction only.
    pub fn cut(&mut self, from: usize, to: usize) {
        self.has_had_fault = true;
        self.note(format_args!("cut       n{from} to n{to}"));
        self.fabric.cuts.cut(from, to);
    }

    /// Ends all partitions and cuts, flapping, loss bursts, stalled links and NAT.
    pub fn heal(&mut self) {
        self.note(format_args!("heal"));
        self.all_disturbed_at = self.now();
        self.heals += 1;
        self.fabric.cuts.heal();
        self.fabric.impairments.clear();
    }

    /// Routes all packets through simulated routers and WireGuard links; `None` turns this off.
    pub fn connect(&mut self, internet: Option<Internet>) {
        self.has_had_fault = true;
        self.all_disturbed_at = self.now();
        self.fabric.internet = internet;
    }

    /// Whether any fault other than random loss is disrupting communication between hosts.
    pub fn is_torn(&self) -> bool {
        self.fabric.internet.is_some()
            || self.fabric.cuts.any()
            || self.fabric.impairments.any()
            || self.fabric.any_slow()
    }

    /// Whether a host is slow, or a partition or cut separates it from another host.
    pub(crate) fn is_slow_or_cut_off(&self, host: usize) -> bool {
        let cuts = &self.fabric.cuts;
        let is_cut = |other| !cuts.passes(host, other) || !cuts.passes(other, host);
        self.fabric.slowness(host).is_some() || (cuts.any() && (0..self.hosts().len()).any(is_cut))
    }

    /// Takes the link between two hosts down and up again, `times` times, each state for `span`.
    pub fn flap(&mut self, one: usize, other: usize, span: Duration, times: u32) {
        self.has_had_fault = true;
        self.note(format_args!("flap      n{one} n{other} {times} times {span:?}"));
        let heals = self.heals;
        for n in 0..times {
            let down = self.now() + span * 2 * n;
            self.at(down, move |world| {
                if world.heals == heals {
                    world.cut(one, other);
                    world.cut(other, one);
                }
                Ok(())
            });
            self.at(down + span, move |world| {
                world.note(format_args!("mend      n{one} n{other}"));
                world.all_disturbed_at = world.now();
                world.fabric.cuts.mend(one, other);
                world.fabric.cuts.mend(other, one);
                Ok(())
            });
        }
    }

    /// Stalls the link from one host to another for a while; then everything arrives at once.
    pub fn clog(&mut self, from: usize, to: usize, span: Duration) {
        self.has_had_fault = true;
        self.note(format_args!("clog      n{from} to n{to} {span:?}"));
        let until = self.now() + span;
        self.all_disturbed_at = self.all_disturbed_at.max(until);
        self.fabric.impairments.clog(from, to, until);
    }

    /// Enables or disables burst loss on all links.
    pub fn set_bursts(&mut self, bursts: Option<Bursts>) {
        self.has_had_fault |= bursts.is_some();
        self.all_disturbed_at = self.now();
        self.note(format_args!("bursts    {bursts:?}"));
        self.fabric.impairments.set_bursts(bursts);
    }

    /// Sets whether a host is behind NAT, where it only receives from hosts that it has recently sent to.
    pub fn set_nat(&mut self, host: usize, behind: bool) {
        self.has_had_fault |= behind;
        self.all_disturbed_at = self.now();
        self.note(format_args!("nat       n{host} {behind}"));
        self.fabric.impairments.set_nat(host, behind);
    }

    /// Slows down a host's process, so that handling each input takes the time `each`. Zero restores full speed.
    pub fn slow_down(&mut self, host: usize, each: Duration) {
        self.has_had_fault |= !each.is_zero();
        self.all_disturbed_at = self.now();
        self.note(format_args!("slow      n{host} {each:?}"));
        self.fabric.slow_down(host, each);
    }

    /// Tells the invariant checks that an injected fault may make failure detection misjudge `host` until the time
    /// `until`.
    pub(crate) fn mark_disturbed(&mut self, host: usize, until: Time) {
        if let Some(disturbed) = self.disturbed.get_mut(host) {
            *disturbed = until.max(*disturbed);
        }
    }

    /// Pauses a host's process.
    pub fn pause(&mut self, host: usize, span: Duration) {
        self.has_had_fault = true;
        self.mark_disturbed(host, self.now() + span);
        self.note(format_args!("pause     n{host} {span:?}"));
        self.fabric.pause(host, span);
    }

    /// Sets a host's wall clock forward or back.
    pub fn jump_clock(&mut self, host: usize, by: Duration, back: bool) {
        self.note(format_args!("clock     n{host} {}{by:?}", if back { '-' } else { '+' }));
        self.fabric.jump_clock(host, by, back);
    }

    /// Changes the drift of a host's clocks.
    pub fn drift_clock(&mut self, host: usize, ppm: i32) -> Outcome {
        self.note(format_args!("drift     n{host} {ppm} ppm"));
        self.fabric.drift_clock(host, ppm);
        self.drain(host)
    }

    /// Simulates a full disk on `host` if `stalled` is true, and makes the disk writable again otherwise.
    pub fn stall_disk(&mut self, host: usize, stalled: bool) {
        self.note(format_args!("disk      n{host} {}", if stalled { "full" } else { "has room" }));
        self.fabric.stall_disk(host, stalled);
    }

    /// Sets the random loss of all links, in millionths.
    pub fn set_loss(&mut self, per_million: u32) {
        self.has_had_fault |= per_million > 0;
        self.all_disturbed_at = self.now();
        self.note(format_args!("loss      {per_million} of a million"));
        let topology = &mut self.fabric.topology;
        topology.link.loss = per_million;
        topology.between.values_mut().for_each(|link| link.loss = per_million);
    }

    /// Starts counting how often nodes send the bytes `payload`, in datagrams and on streams.
    pub fn tap(&mut self, payload: &[u8]) {
        self.wiretap = Wiretap::new(payload, false);
    }

    /// Like [`Self::tap`], but also drops every datagram that pushes a write containing the payload to a peer.
    /// Anti-entropy can still deliver the write.
    pub fn tap_and_lose_pushes(&mut self, payload: &[u8]) {
        self.has_had_fault = true;
        self.wiretap = Wiretap::new(payload, true);
    }

    /// Makes a malicious host replay a recorded packet, unchanged, to another host.
    pub fn repeat_old_packet(&mut self, host: usize, to: usize) {
        let recorded_packets = self.hosts.get(host).map(|host| &host.recorded_packets);
        let index = self
            .draws
            .index(recorded_packets.map_or(1, |recorded_packets| recorded_packets.len().max(1)));
        let packet =
            self.hosts.get(host).and_then(|host| host.recorded_packets.get(index)).cloned();
        if let Some((bytes, addr)) = packet.zip(self.hosts.get(to).map(|to| to.addr)) {
            self.fabric.send(host, addr, bytes);
        }
    }

    /// Whether any host is malicious.
    pub fn has_liars(&self) -> bool {
        (0..self.hosts.len()).any(|host| self.is_liar(host))
    }

    /// Whether a host is malicious.
    pub fn is_liar(&self, host: usize) -> bool {
        self.hosts.get(host).is_some_and(|host| {
            matches!(host.sabotage, Some(Sabotage::Lies | Sabotage::DeniesKeys | Sabotage::Forges))
        })
    }

    /// Makes a host misbehave on purpose.
    pub fn sabotage(&mut self, host: usize, how: Sabotage) {
        // Count attacks as injected faults, so that the checks don't report their effects as bugs of the honest nodes.
        self.has_had_fault |=
            matches!(how, Sabotage::Lies | Sabotage::DeniesKeys | Sabotage::Forges);
        if let Some(view) = self.views.get_mut(host).filter(|_| how == Sabotage::Forges) {
            *view = None;
        }
        if let Some(entry) = self.hosts.get_mut(host) {
            entry.sabotage = Some(how);
        }
    }

    /// The time by which every stream whose peer is currently unresponsive will have timed out.
    pub fn streams_give_up(&self) -> Time {
        self.now() + streams::ACK_TIMEOUT
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::world::{Options, Table};

    #[test]
    fn restarting_a_paused_node_that_has_published_rows_violates_no_invariant() {
        let mut world = World::new(Options::lan(1, 2));
        world.start().unwrap();
        world.attach(0, "net").unwrap();
        world.put(0, &Table::owner("net", "endpoints"), "web", "here").unwrap();
        world.pause(0, Duration::from_secs(1));
        world.restart(0, Disk::Kept).unwrap();
        // Keep running without republishing the row, so that the periodic checks get a chance to fail.
        world.run_for(Duration::from_secs(5)).unwrap();
    }
}
