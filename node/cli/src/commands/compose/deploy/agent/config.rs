//! The project as Compose reads it on this host, with the override file and the values of all variables.

use std::{
    collections::BTreeSet,
    env,
    path::{Path, PathBuf},
};

use serde_json::{Value, json};

use super::{
    super::{
        super::{docker, model::unescape, sources},
        digest, variables,
    },
    checkout::Checkout,
    containers::{Container, Containers},
};
use crate::failure::Failure;

/// The keys with which a container refers to another container's ID.
const SHARING_KEYS: [&str; 5] = ["ipc", "links", "network_mode", "pid", "volumes_from"];

/// The output of `docker compose config`.
#[derive(Default)]
pub(super) struct Config(Value);

impl Config {
    /// Reads these services, whatever their profiles are.
    pub(super) fn read<'a>(
        copy: &Checkout,
        services: impl ExactSizeIterator<Item = &'a String>,
    ) -> Result<Self, Failure> {
        if services.len() == 0 {
            return Ok(Self::default());
        }
        let done =
            copy.compose().args(["config", "--format", "json", "--"]).args(services).output();
        let mut config: Value = sources::parse(&docker::stdout_of("compose config", done)?)?;
        for kind in ["configs", "secrets"] {
            let all = config.get_mut(kind).and_then(Value::as_object_mut).into_iter().flatten();
            for entry in all.filter_map(|it| it.1.as_object_mut()) {
                // Compose names the variable, but doesn't always print its value.
                if let Some(Value::String(name)) = entry.get("environment") {
                    let value = variables::interpolate(
                        copy.directory(),
                        copy.options(),
                        &format!("${{{name}:-}}"),
                    )?;
                    entry.insert("content".into(), value.into());
                }
            }
        }
        Ok(Self(config))
    }

    pub(super) fn name(&self) -> Option<&str> {
        self.0.get("name")?.as_str()
    }

    /// The names that Docker has for the services' networks.
    pub(super) fn networks(&self) -> impl Iterator<Item = &str> {
        let all = self.0.get("networks").and_then(Value::as_object).into_iter().flatten();
        all.filter_map(|it| it.1.get("name")?.as_str())
    }

    fn service(&self, name: &str) -> &Value {
        self.0.get("services").and_then(|it| it.get(name)).unwrap_or(&Value::Null)
    }

    fn dependencies(&self, service: &str) -> impl Iterator<Item = &String> {
        let all = self.service(service).get("depends_on").and_then(Value::as_object);
        all.into_iter().flatten().map(|it| it.0)
    }

    /// The services on this host that a service depends on, also through others.
    pub(super) fn all_dependencies(&self, service: &str) -> BTreeSet<&String> {
        let (mut found, mut open) = (BTreeSet::new(), Vec::from_iter(self.dependencies(service)));
        while let Some(name) = open.pop() {
            if !self.service(name).is_null() && found.insert(name) {
                open.extend(self.dependencies(name));
            }
        }
        found
    }

    /// The top-level entries of one kind that a service refers to, by key or as the `source` of an entry.
    fn resources(&self, service: &str, kind: &str) -> Vec<&Value> {
        let keys: Vec<_> = match self.service(service).get(kind) {
            Some(Value::Object(all)) => all.keys().map(String::as_str).collect(),
            Some(Value::Array(all)) => {
                all.iter().filter_map(|it| it.get("source")?.as_str()).collect()
            }
            _ => Vec::new(),
        };
        keys.into_iter().filter_map(|key| self.0.get(kind)?.get(key)).collect()
    }

    /// A digest of everything by which Compose decides whether to recreate a service, apart from its image.
    pub(super) fn fingerprint(&self, service: &str, containers: &Containers) -> String {
        let definition = self.service(service);
        let ids = |name: &str| {
            Vec::from_iter(containers.get(name).into_iter().flatten().map(|it| &it.id))
        };
        let shares = SHARING_KEYS.iter().any(|it| definition.get(it).is_some());
        let needed: Vec<_> =
            self.dependencies(service).filter(|_| shares).map(|it| ids(it)).collect();
        let resources = ["networks", "volumes"].map(|kind| self.resources(service, kind));
        digest(json!([definition, resources, needed]).to_string())
    }

    /// A digest of a service's configs and secrets, whose changes Compose ignores.
    pub(super) fn documents(&self, service: &str) -> String {
        digest(json!(["configs", "secrets"].map(|kind| self.resources(service, kind))).to_string())
    }

    /// The names of the volumes and the paths on the host that a service can write to.
    pub(super) fn writable(&self, service: &str) -> BTreeSet<String> {
        let mounts =
            self.service(service).get("volumes").and_then(Value::as_array).into_iter().flatten();
        let writable = mounts.filter(|it| it.get("read_only") != Some(&Value::Bool(true)));
        let name = |key: &str| self.0.get("volumes")?.get(key)?.get("name")?.as_str();
        writable
            .filter_map(|it| it.get("source")?.as_str())
            .map(|it| unescape(name(it).unwrap_or(it)))
            .collect()
    }

    /// Whether `up` may pull or build a service's image although it exists.
    pub(super) fn renews_image(&self, service: &str) -> bool {
        let policy = self.service(service).get("pull_policy").and_then(Value::as_str);
        !matches!(policy, None | Some("missing" | "if_not_present" | "never"))
    }

    /// Refuses to move a service to an empty directory, because `~` means another home under `sudo` or in this login.
    pub(super) fn moved_home(&self, service: &str, containers: &[Container]) -> Option<String> {
        let home = env::home_dir().filter(|it| it.parent().is_some())?;
        self.service(service).get("volumes")?.as_array()?.iter().find_map(|mount| {
            let path = |key| Some(PathBuf::from(unescape(mount.get(key)?.as_str()?)));
            let (source, target) = (path("source")?, path("target")?);
            let rest = source.strip_prefix(&home).ok()?;
            let mut all = containers.iter().flat_map(|it| &it.mounts);
            let is_in_home = |it: &Path| it.starts_with("/home") || it.starts_with("/root");
            let old = &all.find(|it| it.destination == target)?.source;
            (*old != source && old.ends_with(rest) && is_in_home(old)).then(|| {
                format!(
                    "it has {}, but would get {} from this user's home. Write the absolute path into the Compose file, \
                     or run `docker compose up -d` there as the right user",
                    old.display(),
                    source.display()
                )
            })
        })
    }
}
