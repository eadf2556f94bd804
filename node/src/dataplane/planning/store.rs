//! Persists this host's endpoints. The file is written before an address is used, and is loaded before any
//! address is allocated.

use std::{path::Path, time::Duration};

use ipnet::IpNet;
use netnode_kernel::Namespace;
use netnode_plan::{
    cow_map::CowMap,
    host::{
        links::{BRIDGE_PREFIX, ROUTED_PREFIX},
        planner::{Local, Locals},
    },
    numbers::releases::Releases,
    records::{EndpointId, NetworkId},
};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use super::history::History;
use crate::{
    cluster::clock::local_time_s,
    runtime::{
        state_dir::StateEntry,
        state_file::{Recovery, StateFile, StateFileError},
    },
};

/// An upper bound on the file's JSON overhead in bytes, such as field names and punctuation.
const FIELD_NAMES_LEN: usize = 80;

/// A released address that must not be reallocated yet, even after a restart.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct QuarantinedAddress {
    pub(crate) network: NetworkId,
    pub(crate) address: IpNet,
    /// The start of the quarantine, in seconds since the Unix epoch.
    since_s: u64,
}

impl QuarantinedAddress {
    /// Starts the quarantine of `addresses` at the current time.
    pub(super) fn from_now(addresses: &[(NetworkId, IpNet)]) -> impl Iterator<Item = Self> {
        let since_s = local_time_s();
        addresses.iter().map(move |(network, address)| Self {
            network: *network,
            address: *address,
            since_s,
        })
    }
}

#[derive(Default, Deserialize)]
struct Content {
    /// The endpoints, stored as a list because their IDs cannot be JSON keys.
    endpoints: Vec<(EndpointId, Local)>,
    #[serde(default)]
    resting: Vec<QuarantinedAddress>,
    #[serde(default)]
    history: History,
    #[serde(default)]
    releases: Releases,
}

/// Fails if the endpoints file would keep the daemon from starting.
pub(crate) fn check_file(state_dir: &Path) -> Result<(), StateFileError> {
    StateFile::new(state_dir, StateEntry::Endpoints, recovery(state_dir)).check::<Content>()
}

/// Chooses how to recover from a damaged endpoints file. Starting without the file would disconnect the running
/// containers, so it is rebuilt automatically only if no netnode networks exist on the host, as after a reboot.
fn recovery(state_dir: &Path) -> Recovery {
    let mut namespaces =
        std::fs::read_dir(state_dir.join(StateEntry::Namespaces)).into_iter().flatten().flatten();
    let has_overlay =
        namespaces.any(|it| it.path().to_str().is_some_and(|it| Namespace::open(it).is_ok()));
    let links = nix::net::if_::if_nameindex();
    let is_ours = |name: &[u8]| {
        [BRIDGE_PREFIX, ROUTED_PREFIX].iter().any(|it| name.starts_with(it.as_bytes()))
    };
    if has_overlay || !links.is_ok_and(|all| all.iter().all(|it| !is_ours(it.name().to_bytes()))) {
        return Recovery::Manual(
            "reboot this host, or move the file aside and start netnode. Running containers then lose their netnode \
             networks, and must be restarted or attached again",
        );
    }
    Recovery::Rebuild
}

/// A value and its JSON, which is generated again only if the value changes.
#[derive(Debug, Default)]
struct Serialised<T>(Option<(T, String)>);

impl<T> Serialised<T> {
    fn json<V>(&mut self, value: &V) -> Result<&str, serde_json::Error>
    where
        V: ToOwned<Owned = T> + Serialize + ?Sized,
        T: PartialEq<V>,
    {
        let entry = match self.0.take().filter(|(known, _)| known == value) {
            Some(known) => known,
            None => (value.to_owned(), serde_json::to_string(value)?),
        };
        Ok(&self.0.insert(entry).1)
    }
}

/// The endpoints file, with a cache of each endpoint's JSON.
#[derive(Debug)]
pub(crate) struct Store {
    file: StateFile,
    /// How long a released address is quarantined.
    quarantine: Duration,
    /// The endpoints as of the last save. `json_cache` holds their serialised form.
    saved: Locals,
    json_cache: CowMap<EndpointId, String>,
    saved_quarantine: Serialised<Vec<QuarantinedAddress>>,
    saved_history: Serialised<History>,
    saved_releases: Serialised<Releases>,
    pub(crate) history: watch::Sender<History>,
    pub(crate) releases: watch::Sender<Releases>,
}

impl Store {
    pub(crate) fn new(state_dir: &Path, quarantine: Duration) -> Self {
        Self {
            file: StateFile::new(state_dir, StateEntry::Endpoints, recovery(state_dir))
                .with_spare(),
            quarantine,
            saved: Locals::new(),
            json_cache: CowMap::new(),
            saved_quarantine: Serialised::default(),
            saved_history: Serialised::default(),
            saved_releases: Serialised::default(),
            history: watch::Sender::default(),
            releases: watch::Sender::default(),
        }
    }

    /// Loads the endpoints and the addresses that are still quarantined.
    pub(crate) fn load(&self) -> Result<(Locals, Vec<QuarantinedAddress>), StateFileError> {
        let Content { mut endpoints, mut resting, history, releases } = self.file.load()?;
        self.releases.send_replace(releases);
        self.history.send_replace(history);
        let ahead_s = self.file.clock_rollback().as_secs();
        for end_s in endpoints.iter_mut().filter_map(|(_, local)| local.drained_s.as_mut()) {
            *end_s = end_s.saturating_sub(ahead_s);
        }
        self.expire_quarantine(&mut resting);
        Ok((endpoints.into_iter().collect(), resting))
    }

    /// Creates a missing file, so that the space for this host's first endpoints is allocated before the disk is full.
    pub(crate) fn create_if_missing(&self) {
        if !self.file.exists() {
            // A failure recurs at the first attach, which reports it.
            let _ = self.file.save(&serde_json::json!({ "endpoints": [] }));
        }
    }

    /// Drops addresses whose quarantine has expired. Uses the absolute time difference, so that setting the
    /// clock back cannot prolong a quarantine indefinitely.
    pub(super) fn expire_quarantine(&self, resting: &mut Vec<QuarantinedAddress>) {
        let (now_s, quarantine_s) = (local_time_s(), self.quarantine.as_secs());
        resting.retain(|address| now_s.abs_diff(address.since_s) < quarantine_s);
    }

    /// Replaces the file; durable when this returns. Only endpoints that changed are serialised again.
    pub(super) fn save(
        &mut self,
        endpoints: &Locals,
        resting: &[QuarantinedAddress],
    ) -> Result<(), StateFileError> {
        let mut json_cache = self.json_cache.clone();
        self.file.save_fields(|json| {
            for (id, _, local) in endpoints.changes_since(&self.saved) {
                match local {
                    Some(local) => json_cache.insert(*id, serde_json::to_string(&(id, local))?),
                    None => drop(json_cache.remove(id)),
                }
            }
            let resting = self.saved_quarantine.json(resting)?;
            let history = self.saved_history.json(&*self.history.borrow())?;
            let releases = self.saved_releases.json(&*self.releases.borrow())?;
            let length: usize = json_cache.values().map(|text| text.len() + 1).sum();
            json.reserve(length + resting.len() + history.len() + releases.len() + FIELD_NAMES_LEN);
            json.push_str(r#""endpoints":["#);
            for (nth, text) in json_cache.values().enumerate() {
                json.push_str(if nth == 0 { "" } else { "," });
                json.push_str(text);
            }
            json.push_str(r#"],"resting":"#);
            json.push_str(resting);
            json.push_str(r#","history":"#);
            json.push_str(history);
            json.push_str(r#","releases":"#);
            json.push_str(releases);
            Ok(())
        })?;
        (self.saved, self.json_cache) = (endpoints.clone(), json_cache);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::time::SystemTime;

    use std::fs;

    use netdb::Name;
    use netnode_plan::{
        host::planner::EgressLink,
        records::{Aliases, Backend, LinkName, Mac},
    };

    use super::*;

    const RESOLV_CONF: &str = r##"{"path":"/run/api/resolv.conf","before":"# none\n","after":"nameserver 127.0.0.11\n"}"##;

    const NAMESPACE: &str = r#"{"boot":"0b1c","cookie":7}"#;

    fn name(text: &str) -> Name {
        Name::new(text).unwrap()
    }

    #[test]
    fn endpoints_round_trip_through_the_store() {
        let folder = tempfile::tempdir().unwrap();
        let quarantine_s = 60;
        let mut store = Store::new(folder.path(), Duration::from_secs(quarantine_s));
        assert_eq!(store.load().unwrap(), (Locals::new(), Vec::new()));
        let local = Local {
            namespace: Some(serde_json::from_str(NAMESPACE).unwrap()),
            default_route: true,
            gw_priority: -1,
            moves: 3,
            published: ["[::1]:8080:80/udp", "90-99:90-99", "9:9/sctp"]
                .map(|p| p.parse().unwrap())
                .into(),
            egress_link: Some(EgressLink::new(
                NetworkId([2; 16]),
                LinkName::new("gw0").unwrap(),
                vec!["172.18.0.2/20".parse().unwrap()],
                Mac([2, 0, 0, 0, 0, 2]),
            )),
            backend: Some(Backend::new(name("api"), name("api.1"))),
            drained_s: Some(7),
            resolv_conf: Some(serde_json::from_str(RESOLV_CONF).unwrap()),
            key: Some("docker:7".into()),
            handed_over: true,
            ..Local::new(
                NetworkId([1; 16]),
                name("api-1"),
                "/run/netns/api".into(),
                LinkName::new("eth0").unwrap(),
                vec!["10.0.0.2/20".parse().unwrap()],
                Mac([2, 0, 0, 0, 0, 1]),
            )
        };
        // Release 0.5.0 stores ranges and SCTP ports in a second field.
        let mut stored = serde_json::to_value(&local).unwrap();
        stored["more_published"] = stored["published"].as_array_mut().unwrap().split_off(1).into();
        assert_eq!(serde_json::from_value::<Local>(stored).unwrap(), local);
        assert_eq!(local.networks().count(), local.interfaces().count());
        assert_eq!(local.all_addresses().count(), 2);
        let addresses: Vec<_> = local.all_addresses().collect();
        let mut resting: Vec<QuarantinedAddress> =
            QuarantinedAddress::from_now(&addresses).collect();
        assert_eq!(resting.len(), 2);
        let all: Locals = [(EndpointId([9; 16]), local)].into();
        store.save(&all, &resting).unwrap();
        assert_eq!(store.load().unwrap(), (all.clone(), resting.clone()));
        for at in [local_time_s() - quarantine_s, local_time_s() + 2 * quarantine_s] {
            resting[0].since_s = at;
            store.save(&all, &resting).unwrap();
            assert_eq!(store.load().unwrap(), (all.clone(), resting[1..].to_vec()));
        }
        let mut other = all.clone();
        for local in other.values_mut() {
            local.moves += 1;
        }
        store.save(&other, &[]).unwrap();
        assert_eq!(store.load().unwrap().0, other);
        // Simulate setting the clock back, by moving the file's modification time into the future. That must not extend
        // a backend's drain period.
        let file = fs::File::open(folder.path().join(StateEntry::Endpoints)).unwrap();
        file.set_modified(SystemTime::now() + Duration::from_hours(3)).unwrap();
        assert!(store.load().unwrap().0.values().all(|local| local.drained_s == Some(0)));
    }

    #[test]
    fn earlier_releases_can_still_parse_the_first_32_short_aliases_of_a_stored_endpoint() {
        #[derive(Deserialize)]
        struct Earlier {
            aliases: Vec<Name>,
        }
        let all = ["a.".repeat(40) + "long"].into_iter().chain((0..40).map(|n| format!("a{n}")));
        let aliases = Aliases::new(all.map(|text| text.try_into().unwrap()).collect()).unwrap();
        let text = serde_json::to_string(&aliases).unwrap();
        let Earlier { aliases: short } = serde_json::from_str(&text).unwrap();
        assert_eq!((short.len(), &short[0]), (32, &name("a0")));
        assert_eq!(serde_json::from_str::<Aliases>(&text).unwrap(), aliases);
    }

    #[test]
    fn endpoints_file_from_a_release_without_service_support_still_loads() {
        let folder = tempfile::tempdir().unwrap();
        let id = (1..=16).map(|n| n.to_string()).collect::<Vec<_>>().join(",");
        let text = format!(
            r#"{{"version":1,"endpoints":[[[{id}],{{"network":[{id}],"name":"api-1","aliases":[],
            "sandbox":"/run/netns/api","interface":"eth0","addresses":["10.0.0.2/20"],
            "mac":[2,0,0,0,0,1],"default_route":true,"moves":3}}]]}}"#
        );
        fs::write(folder.path().join(StateEntry::Endpoints), text).unwrap();
        let all = Store::new(folder.path(), Duration::ZERO).load().unwrap();
        let [local] = all.0.values().collect::<Vec<_>>()[..] else { panic!("{all:?}") };
        assert_eq!((local.moves, &local.published, &local.backend), (3, &vec![], &None));
        assert_eq!((&local.resolv_conf, &local.namespace), (&None, &None));
    }
}
