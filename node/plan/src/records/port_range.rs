//! The encoding of published port ranges in a service's row.
//!
//! The row keeps a format that earlier releases can read and write back. It lists the first port of a range,
//! and stores the length in a reserved label: `netnode.range.30000:30000/udp=10000`. Decoding removes these
//! labels.

use alloc::{
    collections::BTreeMap,
    format,
    string::{String, ToString},
};

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::{PortRange, PublishMode, PublishedPort, ServiceError, ServiceRecord};

/// The prefix of the labels that store range lengths.
pub const RANGE_LABEL: &str = "netnode.range.";

impl PublishedPort {
    /// Whether more than one port is published.
    pub fn is_range(&self) -> bool {
        self.count > 1
    }

    /// The ports that are opened on the hosts.
    pub fn numbers(&self) -> PortRange {
        PortRange { first: self.published, count: self.count }
    }

    /// The target ports on the backends.
    pub fn targets(&self) -> PortRange {
        PortRange { first: self.target, count: self.count }
    }

    /// Whether both ports are published in ingress mode and overlap, and at least one of them is a range. Bind
    /// addresses are ignored, because the routing mesh forwards a range between nodes by port number alone, so each
    /// number can have only one destination.
    pub fn shares_range(&self, other: &Self) -> bool {
        (self.is_range() || other.is_range())
            && (self.mode, other.mode) == (PublishMode::Ingress, PublishMode::Ingress)
            && self.protocol == other.protocol
            && self.numbers().overlaps(other.numbers())
    }

    /// Returns this mapping with only the first port of its range, which is how releases without port ranges decode it.
    pub(super) fn first(&self) -> Self {
        Self { count: 1, ..*self }
    }

    fn label(&self) -> String {
        format!("{RANGE_LABEL}{}", self.first())
    }
}

impl ServiceRecord {
    /// Validates port ranges before this node writes a service. These checks are separate from
    /// [`Record::check`](super::Record::check) because rows received from other nodes may fail them: an earlier release
    /// can add a port inside a range.
    ///
    /// # Errors
    /// A range overlaps another port of the service, or a label is reserved.
    pub fn check_ranges(&self) -> Result<(), ServiceError> {
        if self.labels.keys().any(|name| name.starts_with(RANGE_LABEL)) {
            return Err(ServiceError::ReservedLabel);
        }
        let shift = |port: &PublishedPort| port.target.wrapping_sub(port.published);
        for (index, port) in self.ports.iter().enumerate() {
            let overlaps = |other: &&PublishedPort| {
                other.clashes(port) || (other.shares_range(port) && shift(other) != shift(port))
            };
            if let Some(other) = self.ports.iter().take(index).find(overlaps) {
                return Err(ServiceError::Overlap(*other, *port));
            }
            if let Some(health) = self.health().filter(|health| health.clashes(port)) {
                return Err(ServiceError::HealthPort(health.published));
            }
        }
        Ok(())
    }

    /// The user's labels plus the labels that store range lengths.
    pub(super) fn stored_labels(&self) -> BTreeMap<String, String> {
        let ranges = self.ports.iter().filter(|port| port.is_range());
        let mut labels = self.labels.clone();
        labels.extend(ranges.map(|port| (port.label(), port.count.to_string())));
        labels
    }
}

impl Serialize for ServiceRecord {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        // This is not recursion. It calls the derived serialiser, which `serde(remote = "Self")` turns into an inherent
        // method.
        Self::serialize(&Self { labels: self.stored_labels(), ..self.clone() }, serializer)
    }
}

impl<'de> Deserialize<'de> for ServiceRecord {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let mut record = Self::deserialize(deserializer)?;
        if record.labels.keys().any(|name| name.starts_with(RANGE_LABEL)) {
            for port in &mut record.ports {
                let count = record.labels.get(&port.label()).and_then(|count| count.parse().ok());
                port.count = count.unwrap_or(1);
            }
            // Remove all range labels, including leftovers for ports that an earlier release has unpublished.
            record.labels.retain(|name, _| !name.starts_with(RANGE_LABEL));
        }
        Ok(record)
    }
}

#[cfg(test)]
mod tests {
    use alloc::{vec, vec::Vec};

    use netdb_gossip_core::identity::Name;

    use super::*;
    use crate::records::{
        MAX_LABELS, MAX_RANGE, MAX_SHIFTED, NetworkId, Protocol, RangeError, Record, ServiceMode,
        decode, encode,
    };

    fn range(published: u16, target: u16, count: u16) -> PublishedPort {
        let (protocol, mode) = (Protocol::Tcp, PublishMode::Ingress);
        PublishedPort { protocol, published, target, mode, bind: None, count }
    }

    fn service(ports: &[PublishedPort]) -> ServiceRecord {
        ServiceRecord {
            vips: vec!["10.0.0.9".parse().unwrap()],
            ports: ports.to_vec(),
            ..ServiceRecord::new(Name::new("ftp").unwrap(), NetworkId([1; 16]), ServiceMode::Vip)
        }
    }

    #[test]
    fn port_range_is_encoded_as_first_port_and_label_for_older_releases() {
        let record = service(&[range(21, 21, 1), range(30_000, 30_000, 10_000)]);
        let mut earlier = service(&[range(21, 21, 1), range(30_000, 30_000, 1)]);
        earlier.labels.insert("netnode.range.30000:30000/tcp".into(), "10000".into());
        assert_eq!(encode(&record), encode(&earlier));
        assert_eq!(decode(&encode(&record)), Ok(record));
        assert_eq!(earlier.check_ranges(), Err(ServiceError::ReservedLabel));
        // Earlier releases may add a port inside the range, or unpublish the range.
        earlier.ports.push(range(30_005, 80, 1));
        let read: ServiceRecord = decode(&encode(&earlier)).unwrap();
        let message = read.check_ranges().unwrap_err().to_string();
        assert_eq!(message, "published ports 30000-39999:30000-39999/tcp and 30005:80/tcp overlap");
        earlier.ports.truncate(1);
        assert_eq!(decode(&encode(&earlier)), Ok(service(&[range(21, 21, 1)])));
    }

    #[test]
    fn empty_or_oversized_port_ranges_are_rejected() {
        let checked = |ports: &[PublishedPort]| service(ports).check();
        let refused = |error| Err(ServiceError::Range(error));
        assert_eq!(checked(&[range(49_152, 49_152, MAX_RANGE), range(1, 2, 1024)]), Ok(()));
        for count in [0, MAX_RANGE + 1] {
            assert_eq!(checked(&[range(1, 1, count)]), refused(RangeError::Count(count)));
        }
        let beyond = RangeError::End(PortRange { first: 65_535, count: 2 });
        assert_eq!(checked(&[range(1, 65_535, 2)]), refused(beyond));
        let shifted = [range(1, 2, 1000), range(2000, 3000, 25)];
        assert_eq!(checked(&shifted), refused(RangeError::Shifted(MAX_SHIFTED + 1)));
        // The label that stores the range counts towards the label limit, because earlier releases drop a row with too
        // many labels.
        let mut full = service(&[range(1, 1, 2)]);
        full.labels = (0..MAX_LABELS).map(|n| (n.to_string(), String::new())).collect();
        assert_eq!(full.check(), Err(ServiceError::Labels));
    }

    #[test]
    fn port_inside_a_published_range_is_rejected_even_on_a_different_bind_address() {
        let at = |n: u8, port| PublishedPort { bind: Some([192, 0, 2, n].into()), ..port };
        let is_fine = |ports: Vec<_>| service(&ports).check_ranges().is_ok();
        assert!(is_fine(vec![at(1, range(80, 80, 10)), at(2, range(80, 80, 10))]));
        assert!(!is_fine(vec![at(1, range(80, 80, 10)), at(2, range(85, 1, 1))]));
        let watched = ServiceRecord { health_port: Some(85), ..service(&[range(80, 80, 10)]) };
        assert_eq!(watched.check_ranges(), Err(ServiceError::HealthPort(85)));
    }
}
