//! Limits on incoming handshakes and joins: slots in total and per source address, and a rate of handshakes per
//! source address.
//!
//! This module must never remember more than [`MAX_SOURCES`] sources, nor let one source use every slot.

use std::{
    collections::BTreeMap,
    net::{IpAddr, Ipv6Addr},
    sync::{Arc, Mutex},
};

use tokio::time::Instant;

use crate::{
    limits::{Limits, MAX_SOURCES},
    stop::lock,
};

/// Limits the concurrency and rate of incoming handshakes.
pub(crate) struct HandshakeLimiter {
    limits: Limits,
    table: Mutex<Table>,
}

#[derive(Default)]
struct Table {
    in_progress: usize,
    joins: usize,
    sources: BTreeMap<IpAddr, Source>,
}

struct Source {
    in_progress: usize,
    joins: usize,
    tokens: f64,
    refilled_at: Instant,
}

/// A handshake in progress; dropping it frees its slot.
pub(crate) struct Slot {
    limiter: Arc<HandshakeLimiter>,
    source: IpAddr,
}

/// A join in progress; dropping it frees its slot.
pub(crate) struct JoinSlot {
    limiter: Arc<HandshakeLimiter>,
    source: IpAddr,
}

impl HandshakeLimiter {
    pub(crate) fn new(limits: Limits) -> Arc<Self> {
        Arc::new(Self { limits, table: Mutex::default() })
    }

    /// Reserves a handshake slot for `address`. Returns `None` if a concurrency or rate limit is reached.
    pub(crate) fn try_acquire(self: &Arc<Self>, address: IpAddr, now: Instant) -> Option<Slot> {
        let mut table = lock(&self.table);
        if table.in_progress >= self.limits.handshakes {
            return None;
        }
        let key = self.source_key(&mut table, address, now);
        let burst = f64::from(self.limits.handshake_burst);
        let fresh = Source { in_progress: 0, joins: 0, tokens: burst, refilled_at: now };
        let source = table.sources.entry(key).or_insert(fresh);
        self.refill(source, now);
        if source.tokens < 1.0 || source.in_progress >= self.limits.handshakes_per_source {
            return None;
        }
        source.tokens -= 1.0;
        source.in_progress += 1;
        table.in_progress += 1;
        Some(Slot { limiter: Arc::clone(self), source: key })
    }

    /// Returns the key under which `address` is rate-limited. For IPv6 this is the /64 prefix, because one host can use
    /// all of it. While the table is full of recently active sources, all new sources share one key, the unspecified
    /// address.
    fn source_key(&self, table: &mut Table, address: IpAddr, now: Instant) -> IpAddr {
        let key = match address.to_canonical() {
            IpAddr::V6(v6) => {
                let [a, b, c, d, ..] = v6.segments();
                Ipv6Addr::new(a, b, c, d, 0, 0, 0, 0).into()
            }
            v4 @ IpAddr::V4(_) => v4,
        };
        if table.sources.len() < MAX_SOURCES || table.sources.contains_key(&key) {
            return key;
        }
        let burst = f64::from(self.limits.handshake_burst);
        table.sources.retain(|_, source| {
            self.refill(source, now);
            source.in_progress > 0 || source.joins > 0 || source.tokens < burst
        });
        let full = table.sources.len() >= MAX_SOURCES;
        if full { Ipv6Addr::UNSPECIFIED.into() } else { key }
    }

    fn refill(&self, source: &mut Source, now: Instant) {
        let elapsed = now.saturating_duration_since(source.refilled_at).as_secs_f64();
        let gained = elapsed * f64::from(self.limits.handshake_rate);
        let burst = f64::from(self.limits.handshake_burst);
        source.tokens = (source.tokens + gained).min(burst);
        source.refilled_at = now;
    }
}

impl Slot {
    /// Reserves capacity for one join from the same source as this handshake. The returned slot may outlive the
    /// handshake's slot. Returns `None` if a limit on concurrent joins is reached.
    pub(crate) fn try_join(&self) -> Option<JoinSlot> {
        let Self { limiter, source: key } = self;
        let mut table = lock(&limiter.table);
        let Table { joins, sources, .. } = &mut *table;
        let source = sources.get_mut(key)?;
        if *joins >= limiter.limits.joins || source.joins >= limiter.limits.joins_per_source {
            return None;
        }
        *joins += 1;
        source.joins += 1;
        Some(JoinSlot { limiter: Arc::clone(limiter), source: *key })
    }
}

impl Drop for JoinSlot {
    fn drop(&mut self) {
        let mut table = lock(&self.limiter.table);
        table.joins = table.joins.saturating_sub(1);
        if let Some(source) = table.sources.get_mut(&self.source) {
            source.joins = source.joins.saturating_sub(1);
        }
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        let mut table = lock(&self.limiter.table);
        table.in_progress = table.in_progress.saturating_sub(1);
        if let Some(source) = table.sources.get_mut(&self.source) {
            source.in_progress = source.in_progress.saturating_sub(1);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn address(n: usize) -> IpAddr {
        IpAddr::from(u32::try_from(n).unwrap().to_be_bytes())
    }

    fn limiter(handshakes: usize, per_source: usize, burst: u32) -> Arc<HandshakeLimiter> {
        HandshakeLimiter::new(Limits {
            handshakes,
            handshakes_per_source: per_source,
            handshake_rate: 1,
            handshake_burst: burst,
            ..Limits::default()
        })
    }

    #[test]
    fn concurrent_handshakes_are_limited_in_total_and_per_source_address() {
        let (limiter, now) = (limiter(3, 2, 100), Instant::now());
        let first = limiter.try_acquire(address(1), now);
        let second = limiter.try_acquire(address(1), now);
        assert!(first.is_some() && second.is_some());
        assert!(limiter.try_acquire(address(1), now).is_none(), "two per source");
        let third = limiter.try_acquire(address(2), now);
        assert!(third.is_some());
        assert!(limiter.try_acquire(address(3), now).is_none(), "three in all");
        drop(first);
        assert!(limiter.try_acquire(address(1), now).is_some());
    }

    #[test]
    fn concurrent_joins_are_limited_in_total_and_per_source() {
        let limits = Limits { joins: 3, joins_per_source: 2, ..Limits::default() };
        let (limiter, now) = (HandshakeLimiter::new(limits), Instant::now());
        let connect = |n| limiter.try_acquire(address(n), now).unwrap();
        // Each join still counts against the limit on concurrent joins after its handshake has finished.
        let mut joins = Vec::from([1, 1].map(|n| connect(n).try_join()));
        assert!(joins.iter().all(Option::is_some));
        assert!(connect(1).try_join().is_none(), "two per source");
        joins.push(connect(2).try_join());
        assert!(joins.iter().all(Option::is_some));
        assert!(connect(3).try_join().is_none(), "three in all");
        joins.remove(0);
        assert!(connect(1).try_join().is_some());
    }

    #[test]
    fn the_handshake_allowance_refills_over_time_up_to_the_burst_limit() {
        let (limiter, now) = (limiter(64, 64, 2), Instant::now());
        assert!(limiter.try_acquire(address(1), now).is_some());
        assert!(limiter.try_acquire(address(1), now).is_some());
        assert!(limiter.try_acquire(address(1), now).is_none());
        assert!(limiter.try_acquire(address(1), now + Duration::from_secs(1)).is_some());
        assert!(limiter.try_acquire(address(1), now + Duration::from_secs(1)).is_none());
        let later = now + Duration::from_secs(1000);
        assert!(limiter.try_acquire(address(1), later).is_some());
        assert!(limiter.try_acquire(address(1), later).is_some());
        assert!(limiter.try_acquire(address(1), later).is_none());
    }

    #[test]
    fn new_source_addresses_share_one_rate_limit_when_too_many_addresses_are_tracked() {
        let (limiter, now) = (limiter(64, 64, 2), Instant::now());
        for n in 0..MAX_SOURCES {
            assert!(limiter.try_acquire(address(n + 1), now).is_some());
        }
        assert!(limiter.try_acquire(address(100_000), now).is_some());
        assert!(limiter.try_acquire(address(100_001), now).is_some());
        assert!(limiter.try_acquire(address(100_002), now).is_none());
        assert!(lock(&limiter.table).sources.len() <= MAX_SOURCES + 1);
        let later = now + Duration::from_secs(10);
        assert!(limiter.try_acquire(address(100_002), later).is_some(), "the quiet ones made room");
        assert!(lock(&limiter.table).sources.len() < 10);
    }

    #[test]
    fn ipv6_sources_are_limited_per_64_bit_prefix() {
        let (limiter, now) = (limiter(64, 1, 100), Instant::now());
        let slot = limiter.try_acquire("2001:db8::1".parse().unwrap(), now);
        assert!(slot.is_some());
        assert!(limiter.try_acquire("2001:db8::2".parse().unwrap(), now).is_none());
        assert!(limiter.try_acquire("2001:db8:0:1::1".parse().unwrap(), now).is_some());
        let mapped = limiter.try_acquire("::ffff:10.0.0.1".parse().unwrap(), now);
        assert!(mapped.is_some());
        assert!(limiter.try_acquire("10.0.0.1".parse().unwrap(), now).is_none());
    }
}
