//! Encodes the networks of external drivers.
//!
//! Such a network is stored as a macvlan whose parent has the driver's name, and labels identify it. A
//! release without external drivers therefore refuses to attach endpoints, instead of building the wrong kind
//! of network.

use alloc::{
    collections::BTreeMap,
    format,
    string::{String, ToString},
    vec::Vec,
};

use crate::{
    records::{
        Driver, ISOLATE_LABEL, LinkName, NetworkRecord, PROGRAM_LABEL as LABEL, ROUTED_LABEL,
    },
    tables::request::{NetworkRequest, options_of},
};

const PARENT_OPTION: &str = "parent";
const MTU_OPTION: &str = "mtu";

/// Rewrites a request to create a network with an external driver, as a request for the macvlan record that stores such
/// a network. Options other than the MTU are opaque to netnode, and are stored as labels.
pub fn request(wanted: NetworkRequest, driver: &LinkName) -> NetworkRequest {
    let (own, theirs): (Vec<_>, Vec<_>) =
        wanted.options.into_iter().partition(|(name, _)| name == MTU_OPTION);
    let mut labels = wanted.labels;
    labels.insert(LABEL.into(), driver.to_string());
    labels.extend(theirs.into_iter().map(|(name, value)| (format!("{LABEL}.{name}"), value)));
    let mut options = own;
    options.push((PARENT_OPTION.into(), driver.to_string()));
    NetworkRequest { driver: Driver::Macvlan, options, labels, ..wanted }
}

/// Recovers a network's options and labels as the user specified them.
pub fn options_and_labels(
    record: &NetworkRecord,
) -> (BTreeMap<String, String>, BTreeMap<String, String>) {
    let options = &record.options;
    let (mut shown, mut labels) = (options_of(options), options.labels.clone());
    if record.is_routed() {
        labels.remove(ROUTED_LABEL);
    }
    if options.is_isolated() {
        labels.remove(ISOLATE_LABEL);
    }
    if record.program().is_some() {
        shown.remove(PARENT_OPTION);
        let ours = labels.extract_if(.., |name, _| name.starts_with(LABEL));
        let option = |(name, value): (String, String)| {
            Some((name.strip_prefix(LABEL)?.strip_prefix('.')?.to_string(), value))
        };
        shown.extend(ours.filter_map(option));
    }
    (shown, labels)
}

#[cfg(test)]
mod tests {
    use alloc::vec;

    use netdb_gossip_core::identity::Name;

    use super::*;
    use crate::records;

    #[test]
    fn external_driver_network_is_encoded_as_macvlan_for_older_releases() {
        let mut wanted = NetworkRequest::new(Name::new("web").unwrap(), Driver::Overlay);
        wanted.subnets = vec!["10.9.0.0/24".parse().unwrap()];
        let option = |name: &str, value: &str| (name.to_string(), value.to_string());
        wanted.options =
            vec![option("bridge", "br0"), option("mtu", "1400"), option("parent", "x")];
        wanted.labels = [option("tier", "front")].into();
        let record = request(wanted, &LinkName::new("wire").unwrap()).into_record(1).unwrap();
        assert_eq!((record.driver, record.program()), (Driver::Program, Some("wire")));
        let row = records::encode(&record);
        assert_eq!(
            row,
            records::encode(&NetworkRecord { driver: Driver::Macvlan, ..record.clone() })
        );
        assert_eq!(records::decode(&row), Ok(record.clone()));
        let (options, labels) = options_and_labels(&record);
        let wanted = [option("bridge", "br0"), option("mtu", "1400"), option("parent", "x")];
        assert_eq!((options, labels), (wanted.into(), [option("tier", "front")].into()));
        let mut plain = record;
        plain.options.labels.remove(LABEL);
        assert_eq!(plain.program(), None);
    }
}
