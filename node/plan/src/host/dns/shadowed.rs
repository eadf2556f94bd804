//! Detects service names that resolve to another service: shared aliases, and names that differ only in case.
//!
//! The precedence must match [`Zone`](super::Zone): a name beats an alias, an alias prefers a service with
//! backends, and the oldest service wins a tie.

use alloc::{
    collections::BTreeMap,
    string::{String, ToString},
    vec::Vec,
};

use crate::{
    records::{NetworkId, ServiceId, ServiceRecord},
    tables::services::Listed,
};

/// For each service, lists the names and aliases that resolve to a different service, together with that other service.
pub type Shadowed = BTreeMap<ServiceId, Vec<(String, ServiceId)>>;

/// Finds the service names and aliases that resolve to a different service, on one or more networks. Services with
/// exactly the same name are not reported here, because they are reported as a name conflict instead.
pub fn shadowed<'a>(
    services: impl IntoIterator<Item = (ServiceId, &'a Listed)>,
    is_empty: impl Fn(&ServiceRecord) -> bool,
) -> Shadowed {
    let mut claims: BTreeMap<(NetworkId, String), Vec<_>> = BTreeMap::new();
    for (id, Listed { record, .. }) in services {
        let aliases = record.aliases().map(|alias| (true, alias));
        for (is_alias, name) in [(false, record.name.as_str())].into_iter().chain(aliases) {
            let of_name = claims.entry((record.network, name.to_ascii_lowercase())).or_default();
            of_name.push((is_alias, is_alias && is_empty(record), record.created_us, id, name));
        }
    }
    let mut shadowed = Shadowed::new();
    for of_name in claims.into_values() {
        let Some((.., holder, held)) = of_name.iter().min().copied() else { continue };
        for (is_alias, .., id, name) in of_name {
            if id != holder && (is_alias || name != held) {
                shadowed.entry(id).or_default().push((name.to_string(), holder));
            }
        }
    }
    shadowed
}

#[cfg(test)]
mod tests {
    use alloc::vec;

    use super::*;
    use crate::{
        records::{ALIASES, ServiceMode},
        tables::services::Services,
    };

    #[test]
    fn a_contested_dns_name_prefers_a_service_name_to_an_alias_and_then_the_older_service() {
        let id = |n| ServiceId([n; 16]);
        let service = |n: u8, name: &str, network, aliases: &str| {
            let plain = ServiceRecord::new(
                name.parse().unwrap(),
                NetworkId([network; 16]),
                ServiceMode::DnsRr,
            );
            let labels = [(ALIASES.into(), aliases.into())].into();
            (id(n), ServiceRecord { labels, created_us: n.into(), ..plain })
        };
        let all = Services::new([
            service(1, "web", 1, "WEB,db,www"),
            service(2, "Web", 1, ""),
            service(3, "DB", 1, "WWW"),
            service(4, "WEB", 2, "www"),
            service(5, "web", 1, ""),
        ]);
        let lost = |n, name: &str, to| (id(n), vec![(name.into(), id(to))]);
        assert_eq!(
            shadowed(all.iter(), |_| false),
            [lost(1, "db", 3), lost(2, "Web", 1), lost(3, "WWW", 1)].into()
        );
        let without_web = shadowed(all.iter(), |record| record.name.as_str() == "web");
        assert_eq!(without_web[&id(1)], [("db".into(), id(3)), ("www".into(), id(3))]);
        // Names that differ only in case are not a conflict, so both services keep their own backends and ports.
        let younger = all.named(&"Web".parse().unwrap()).unwrap();
        assert!(younger.0 == id(2) && younger.1.conflicts.is_empty());
    }
}
