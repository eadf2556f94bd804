//! The pinned addresses that answer for the names of a host that is [away](crate::tables::away).

use alloc::{string::String, sync::Arc};

use super::{Client, shared_names::Selection};
use crate::{multi_map::MultiMap, tables::away::Pinned};

/// The pins of one network, by each of their names.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct PinIndex(MultiMap<String, Arc<Pinned>>);

impl PinIndex {
    pub(super) fn put(&mut self, pin: &Arc<Pinned>, applies: bool) {
        for name in &pin.names {
            if applies {
                self.0.insert(name.clone(), Arc::clone(pin));
            } else {
                self.0.remove(name, pin);
            }
        }
    }

    /// The pins with a name, and the only project whose pins may answer the client. A client may keep the address until
    /// the host returns, so there is no answer unless it is certain which project the name would then lead to.
    pub(super) fn select<'a>(
        &'a self,
        name: &str,
        client: Client<'a>,
        selection: Selection<'a>,
    ) -> Option<SelectedPins<'a>> {
        let all = self.0.get(name);
        let first = all.first()?;
        let own = client.own.project.filter(|own| all.iter().any(|it| it.project == *own));
        let project = match (selection.only, selection.claims().next()) {
            (Some(only), _) => only.project,
            (None, None) if own.is_some() || client.own.service.is_some() => own,
            (None, _) => {
                let claims = selection.claims().map(|(_, it)| it.project.as_deref());
                let mut projects = claims.chain(all.iter().map(|it| Some(&*it.project)));
                own.filter(|_| selection.is_own).or_else(|| {
                    projects.all(|it| it == Some(&first.project)).then_some(&*first.project)
                })
            }
        };
        let selected = SelectedPins { all, project: project? };
        selected.iter().next().map(|_| selected)
    }
}

/// The pins that may answer one client for one name.
#[derive(Clone, Copy, Debug)]
pub(super) struct SelectedPins<'a> {
    all: &'a [Arc<Pinned>],
    project: &'a str,
}

impl<'a> SelectedPins<'a> {
    pub(super) fn iter(self) -> impl Iterator<Item = &'a Pinned> {
        self.all.iter().map(|it| &**it).filter(move |it| it.project == self.project)
    }
}
