//! Detects service names that resolve to another service: shared aliases, and names that differ only in case.

use alloc::{
    collections::BTreeMap,
    string::{String, ToString},
    sync::Arc,
    vec::Vec,
};

use super::{
    Client,
    shared_names::{ClaimIndex, Claims, Kind},
};
use crate::{
    records::{NetworkId, ServiceId, ServiceRecord},
    tables::services::Listed,
};

/// For each service, lists the names and aliases that resolve to a different service, together with that other service.
pub type Shadowed = BTreeMap<ServiceId, Vec<(String, ServiceId)>>;

/// Finds the names that lead clients outside a service's project to a different service, on one or more networks.
/// Services with exactly the same name are not reported here, because they are reported as a name conflict instead.
pub fn shadowed<'a>(
    services: impl IntoIterator<Item = (ServiceId, &'a Listed)>,
    is_empty: impl Fn(&ServiceRecord) -> bool,
) -> Shadowed {
    let mut networks: BTreeMap<NetworkId, ClaimIndex> = BTreeMap::new();
    for (id, Listed { record, .. }) in services {
        networks.entry(record.network).or_default().insert(id, &Arc::new(record.clone()));
    }
    let mut shadowed = Shadowed::new();
    for (name, claims) in networks.values().flat_map(ClaimIndex::iter) {
        add_losers(&mut shadowed, name, claims, &is_empty);
    }
    shadowed
}

fn add_losers(
    shadowed: &mut Shadowed,
    name: &str,
    claims: &Claims,
    is_empty: impl Fn(&ServiceRecord) -> bool,
) {
    let selection = claims.select(Client::default(), false, |it| !is_empty(&it.record));
    let first = selection.only.and_then(|_| selection.eligible().next()).map(|(_, it)| it);
    let Some(holder) = selection.holder().or(first) else { return };
    for (kind, service) in claims.iter().filter(|(_, it)| it.id != holder.id) {
        let record = &service.record;
        let is_lost = match kind {
            Kind::Name => record.name != holder.record.name,
            Kind::Alias if selection.holder().is_some() => true,
            Kind::Container if selection.target.is_some_and(|it| !is_empty(&it.record)) => true,
            _ => selection.only.is_some_and(|only| !only.includes(service)),
        };
        if is_lost {
            let mut spellings = [record.name.as_str()].into_iter().chain(record.aliases());
            let name = spellings.find(|it| it.eq_ignore_ascii_case(name)).unwrap_or(name);
            let (all, lost) =
                (shadowed.entry(service.id).or_default(), (name.to_string(), holder.id));
            if !all.contains(&lost) {
                all.push(lost);
            }
        }
    }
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
