//! Decides what each host gets of a definition, and what forbids sending it. This module does no I/O.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::{Path, PathBuf},
};

use netnode_api::compose::shell_word;

use super::{
    super::{
        assignment::words,
        model::unescape,
        override_file::{self, Addresses, Owner},
    },
    definition::{Content, Item, Reason},
    hosts::Host,
    messages::{Action, Inspection, Inventory, PathUpdate, Update},
    stack::Stack,
    versions::{Found, Stamp, Verdict, Versions, compare},
};

/// The permission of other users to read a file, and to enter a directory.
const OTHERS_READ: u32 = 0o004;
const OTHERS_ENTER: u32 = 0o001;
/// The most files that a message names.
const MAX_NAMED_FILES: usize = 10;

#[derive(Debug, Default)]
pub(super) struct Shipment {
    /// The update of each host, by ID. They still lack the revision and the files' contents.
    pub(super) updates: BTreeMap<String, Update>,
    pub(super) obstacles: Vec<String>,
    /// The paths that are not sent, with the reasons.
    pub(super) notes: BTreeSet<String>,
    /// Whether a file has changed since this host last took part in a command.
    pub(super) is_new: bool,
}

/// A path as this host offers it.
struct Offer {
    /// `None` if it was deleted.
    stamp: Option<Stamp>,
    versions: Versions,
    is_read_by_compose: bool,
    /// Whether a container reads it, for which the numeric owner matters.
    is_mounted: bool,
}

type Offers = BTreeMap<PathBuf, Offer>;

/// The directories between the project's and a path.
fn parents(path: &Path) -> impl Iterator<Item = &Path> {
    path.ancestors().skip(1).filter(|it| !it.as_os_str().is_empty())
}

/// The questions about a host's copy that [`Shipment::new`] needs answered.
pub(super) fn inspection(stack: &Stack, host: &Host) -> Inspection {
    let mut paths = BTreeMap::new();
    for (path, _, below) in stack.definition.sent() {
        paths.extend(below.iter().map(|it| (it.clone(), false)));
        paths.extend(parents(path).chain([&**path]).map(|it| (it.to_owned(), true)));
    }
    let mut probes = BTreeSet::new();
    for (path, item) in &stack.definition.items {
        if item.is_read_by_compose && path.is_relative() {
            paths.insert(path.clone(), true);
        }
        if !host.is_self && !matches!(item.content, Content::Sent(_)) {
            probes.extend([path.clone(), stack.relative(path)]);
        }
    }
    probes.extend(stack.absent.iter().filter(|_| !host.is_self).cloned());
    paths.remove(Path::new(""));
    let builds = builds(stack, host);
    let own = host.is_self.then(|| stack.directory.clone());
    Inspection {
        directory: own
            .or_else(|| host.directory.clone())
            .unwrap_or_else(|| stack.directory.clone()),
        sender_directory: stack.directory.clone(),
        compose: stack.compose.clone(),
        paths,
        probes: probes.into_iter().chain(builds.values().map(|it| it.0.clone())).collect(),
        images: builds.into_values().filter_map(|it| it.1).collect(),
        asks_for_profiles: stack.profiles.is_some() && !host.is_self,
    }
}

/// Another host's services with a local build context. Each has its Dockerfile, and its image if that can't be pulled.
fn builds<'a>(stack: &'a Stack, host: &Host) -> BTreeMap<&'a String, (PathBuf, Option<String>)> {
    let services = stack.project.services.iter();
    let remote = services.filter(|it| !host.is_self && host.services.contains(it.0));
    let built = remote.filter_map(|(name, service)| {
        let build = service.build.as_ref().filter(|it| it.context.starts_with('/'))?;
        let file = Path::new(&unescape(&build.context)).join(unescape(&build.dockerfile));
        let image = service.image.is_empty().then(|| format!("{}-{name}", stack.project.name));
        Some((name, (stack.relative(&file), image)))
    });
    built.collect()
}

impl Shipment {
    /// `id` names the version of the files that have changed on this host.
    pub(super) fn new(
        stack: &Stack,
        (own, local): (&Host, &Inventory),
        targets: &[(&Host, &Inventory)],
        id: &str,
    ) -> Self {
        let mut shipment = Self::default();
        let mut offers = shipment.offers(stack, local, id);
        for (path, offer) in &mut offers {
            let found = targets.iter().filter_map(|it| it.1.files.get(path));
            let equal = found.filter(|it| it.has_content(offer.stamp.as_ref()));
            for record in equal.filter_map(|it| it.record.as_ref()) {
                offer.versions.absorb(&record.versions);
            }
        }
        let changes = offers.iter().map(|(path, it)| (path.clone(), it.change(Action::Keep)));
        let update = Update { changes: changes.collect(), ..Update::default() };
        shipment.updates.insert(own.id.clone(), update);
        for (host, there) in targets {
            let update = shipment.update(stack, (&offers, local), (host, there));
            shipment.check_secrets(stack, (&update, local), (host, there));
            shipment.check_unsent(stack, local, (host, there));
            let is_removed = |it: &PathBuf| {
                update.changes.get(it).is_some_and(|it| it.action == Action::SetAside)
            };
            let strays =
                stack.absent.iter().filter(|it| there.probes.contains(*it) && !is_removed(it));
            shipment.obstacles.extend(listed(&Vec::from_iter(strays)).map(|files| {
                format!(
                    "Compose would also read {files} on host {}, which this host lacks. Copy it here, or delete it there",
                    host.name
                )
            }));
            shipment.updates.insert(host.id.clone(), update);
            if let Some((here, there)) = stack.profiles.as_ref().zip(there.profiles.as_ref())
                && here != there
            {
                shipment.obstacles.push(format!(
                    "COMPOSE_PROFILES is \"{}\" on host {2}, but \"{}\" here. If {2} is to have \
                     these profiles, set them there too",
                    words(there),
                    words(here),
                    host.name
                ));
            }
        }
        shipment
    }

    fn offers(&mut self, stack: &Stack, local: &Inventory, id: &str) -> Offers {
        let mut roles = BTreeMap::<&Path, (bool, bool)>::new();
        for (path, item, below) in stack.definition.sent() {
            for parent in parents(path) {
                roles.entry(parent).or_default();
            }
            let recorded =
                local.files.range(path.clone()..).take_while(|it| it.0.starts_with(path));
            let deleted = recorded.filter(|it| it.1.stamp.is_none()).map(|it| it.0);
            for each in below.iter().chain(deleted).chain([path]) {
                let (is_read_by_compose, is_mounted) = roles.entry(each).or_default();
                *is_read_by_compose |= item.is_read_by_compose;
                *is_mounted |= !item.users.is_empty();
            }
        }
        // Another host would go on reading an override or environment file that was deleted here.
        let was_read = |it: &Found| it.record.as_ref().is_some_and(|it| it.is_read_by_compose);
        let deleted = local.files.iter().filter(|(_, it)| it.stamp.is_none() && was_read(it));
        roles.extend(deleted.map(|it| (&**it.0, (true, false))));
        let offer = |(path, (is_read_by_compose, is_mounted)): (&Path, _)| {
            let found = local.files.get(path)?;
            let mut versions = found.record.as_ref().map_or_default(|it| it.versions.clone());
            if found.current_record().is_none() {
                versions.advance(id);
                self.is_new = true;
            }
            let stamp = found.stamp.clone();
            Some((path.to_owned(), Offer { stamp, versions, is_read_by_compose, is_mounted }))
        };
        roles.into_iter().filter_map(offer).collect()
    }

    fn update(
        &mut self,
        stack: &Stack,
        (offers, local): (&Offers, &Inventory),
        (host, there): (&Host, &Inventory),
    ) -> Update {
        // A host also gets the files that it has but doesn't use, so that it can't send old ones later.
        let has = |path: &Path| there.files.get(path).is_some_and(|it| it.stamp.is_some());
        let mut paths: BTreeSet<&Path> =
            offers.keys().map(|it| &**it).filter(|it| has(it)).collect();
        for (path, item, _) in stack.definition.sent() {
            if is_needed(item, host) || has(path) {
                let within = offers.range(path.clone()..).take_while(|it| it.0.starts_with(path));
                paths.extend(within.map(|it| &**it.0).chain(parents(path)));
            }
        }
        let directory = local.directory.unwrap_or_default();
        let mode = if directory.is_public { directory.mode } else { directory.mode & !0o007 };
        let (mut update, missing) = (Update { mode, ..Update::default() }, Found::default());
        let (mut edited, mut newer) = (Vec::new(), Vec::new());
        for (path, offer) in paths.into_iter().filter_map(|it| offers.get_key_value(it)) {
            let found = there.files.get(path).unwrap_or(&missing);
            let verdict = compare(offer.stamp.as_ref(), &offer.versions, found);
            edited.extend((verdict == Verdict::Edited).then_some(path));
            newer.extend((verdict == Verdict::Newer).then_some(path));
            let action = match &offer.stamp {
                _ if verdict != Verdict::Replace => Action::Keep,
                None => Action::SetAside,
                Some(stamp) => Action::Put {
                    stamp: stamp.clone(),
                    follows_directory: stamp.user == directory.user
                        && (!offer.is_mounted || stamp.mode & OTHERS_READ != 0),
                    content: String::new(),
                },
            };
            update.changes.insert(path.clone(), offer.change(action));
        }
        let is_first = offers
            .iter()
            .any(|(path, it)| it.is_read_by_compose && it.stamp.is_some() && !has(path));
        update.empty_placement = empty_placement(stack, host).filter(|_| is_first);
        let (name, place) =
            (&host.name, host.directory.as_ref().unwrap_or(&stack.directory).display());
        self.obstacles.extend(listed(&edited).map(|files| {
            format!(
                "host {name} has its own version of {files} in {place}. To keep that version, copy it to this host. To \
                 replace it, delete it there"
            )
        }));
        self.obstacles.extend(listed(&newer).map(|files| {
            format!(
                "host {name} has a newer version of {files}. Run `netdbctl compose up` there. To return to this host's \
                 version instead, delete it in {place} on {name}"
            )
        }));
        update
    }

    /// Refuses to send a file that only its directory protects into a directory that doesn't.
    fn check_secrets(
        &mut self,
        stack: &Stack,
        (update, local): (&Update, &Inventory),
        (host, there): (&Host, &Inventory),
    ) {
        let mode_in = |inventory: &Inventory, path: &Path| {
            Some(inventory.files.get(path)?.stamp.as_ref()?.mode)
        };
        let sent_mode = |path: &Path| match &update.changes.get(path)?.action {
            Action::Put { stamp, .. } => Some(stamp.mode),
            _ => None,
        };
        let is_open = |mode: Option<u32>| mode.is_none_or(|it| it & OTHERS_ENTER != 0);
        let is_public =
            |it: &Inventory| it.directory.or(local.directory).is_some_and(|it| it.is_public);
        let exposed = update.changes.keys().filter(|path| {
            let was_public =
                is_public(local) && parents(path).all(|it| is_open(mode_in(local, it)));
            let will_be_public = is_public(there)
                && parents(path).all(|it| is_open(sent_mode(it).or_else(|| mode_in(there, it))));
            let is_new = mode_in(there, path).is_none_or(|it| it & OTHERS_READ == 0);
            let is_readable = sent_mode(path).is_some_and(|it| it & OTHERS_READ != 0);
            is_new && is_readable && will_be_public && !was_public
        });
        let exposed: Vec<_> = exposed.collect();
        let base = host.directory.as_ref().unwrap_or(&stack.directory);
        // The project's directory is the place to close, unless it is public here too.
        let above = |path: &PathBuf| match path.parent().filter(|_| is_public(local)) {
            Some(parent) => base.join(parent),
            None => base.clone(),
        };
        let directories: BTreeSet<_> =
            exposed.iter().map(|it| shell_word(&above(it).to_string_lossy())).collect();
        self.obstacles.extend(listed(&exposed).map(|files| {
            format!(
                "every user of host {} could read {files}, which only a directory protects here. Run `chmod o= {}` there",
                host.name,
                Vec::from_iter(directories).join(" ")
            )
        }));
    }

    /// Refuses to start a service without a path that it has here, because Docker would give it an empty directory.
    fn check_unsent(
        &mut self,
        stack: &Stack,
        local: &Inventory,
        (host, there): (&Host, &Inventory),
    ) {
        let name = &host.name;
        for (path, item) in stack.definition.items.iter().filter(|it| is_needed(it.1, host)) {
            let exists =
                there.probes.contains(path) || there.probes.contains(&stack.relative(path));
            let shown = Path::new(".").join(path).display().to_string();
            let here = local.files.get(path).and_then(|it| it.stamp.as_ref());
            let is_equal = there.files.get(path).is_some_and(|it| it.has_content(here));
            match &item.content {
                Content::Missing if !exists => self.obstacles.push(format!(
                    "host {name} needs {shown}, which neither it nor this host has. Create it here"
                )),
                Content::Withheld { why, has_content: true } => {
                    let must_equal = item.is_read_by_compose && path.is_relative();
                    if exists && (is_equal || !must_equal) {
                        self.notes.insert(format!("Not sent: {shown}, because {why}"));
                        continue;
                    }
                    let remedy = match why {
                        Reason::Writable(_) => {
                            "If it is configuration, mount it with `:ro` everywhere. Otherwise copy"
                        }
                        _ => "Copy",
                    };
                    let empty =
                        if item.is_read_by_compose { "" } else { ", or create an empty one there" };
                    self.obstacles.push(format!(
                        "host {name} needs {shown}, which is not sent, because {why}. {remedy} it to {name} yourself{empty}"
                    ));
                }
                _ => {}
            }
        }
        for (service, (file, image)) in builds(stack, host) {
            if there.probes.contains(&file) || image.is_none_or(|it| there.images.contains(&it)) {
                self.notes.insert(format!(
                    "Not sent: the build context of {service}, because host {name} uses its own checkout or an image"
                ));
            } else {
                self.obstacles.push(format!(
                    "host {name} can't build service {service}, because build contexts are not sent. Give the service \
                     an `image:` that {name} can pull, or check its sources out there"
                ));
            }
        }
    }
}

impl Offer {
    fn change(&self, action: Action) -> PathUpdate {
        PathUpdate {
            versions: self.versions.clone(),
            is_read_by_compose: self.is_read_by_compose,
            action,
        }
    }
}

/// See [`Update::empty_placement`].
fn empty_placement(stack: &Stack, host: &Host) -> Option<(PathBuf, String)> {
    let name = stack.override_name.clone().filter(|_| !host.is_placed)?;
    let owner = Owner {
        project: stack.project.name.clone(),
        host: host.name.clone(),
        host_id: host.id.clone(),
    };
    Some((name, override_file::render(&stack.project, &BTreeSet::new(), &owner, &Addresses::new())))
}

fn is_needed(item: &Item, host: &Host) -> bool {
    item.is_read_by_compose || !item.users.is_disjoint(&host.services)
}

/// Names these files, if there are any.
pub(super) fn listed(paths: &[&PathBuf]) -> Option<String> {
    let names: Vec<_> =
        paths.iter().take(MAX_NAMED_FILES).map(|it| it.display().to_string()).collect();
    let rest = paths.len() - names.len();
    let more = if rest == 0 { String::new() } else { format!(" and {rest} more") };
    (!names.is_empty()).then(|| words(&names) + &more)
}
