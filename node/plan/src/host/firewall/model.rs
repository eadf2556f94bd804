//! Applies nftables transactions to in-memory tables, so that the simulated kernel behaves like Linux.

use super::{
    Chain, Edit, Edits, Field, Layer, SeenFirewall, Table,
    features::{Object, reference},
    next_generation,
};

impl SeenFirewall {
    /// Returns the state after all edits, or `None` if the kernel would reject the transaction.
    #[must_use]
    pub fn edited(&self, generation: u32, edits: &Edits) -> Option<Self> {
        let mut after = self.clone();
        for (layer, edits) in edits {
            edits.iter().try_for_each(|edit| after.apply_edit(*layer, edit))?;
        }
        after.generation = next_generation(after.generation);
        (generation == self.generation).then_some(after)
    }

    fn apply_edit(&mut self, layer: Layer, edit: &Edit) -> Option<()> {
        if let Edit::AddPass(scope, _) | Edit::RemovePass(scope, _) = edit {
            let user = &mut self.others.iter_mut().find(|other| other.scope == *scope)?.user;
            if let Edit::RemovePass(_, handle) = edit {
                user.ours.retain(|there| there != handle);
            } else {
                user.ours.push(u64::from(self.generation));
                user.is_last = true;
            }
            return Some(());
        }
        let table = self.ours.get_mut(&layer);
        match edit {
            Edit::RemoveTable => self.ours.remove(&layer).map(drop),
            Edit::AddTable => self.ours.insert(layer, Table::default()).is_none().then_some(()),
            Edit::AddSet(name, set) => {
                table?.sets.insert(name.clone(), set.clone()).is_none().then_some(())
            }
            Edit::AddChain(name, base) => {
                let chain = Chain { base: base.clone(), rules: [].into() };
                table?.chains.insert(name.clone(), chain).is_none().then_some(())
            }
            Edit::RemoveChain(name) => remove_chain(table?, name),
            Edit::SetRules(name, rules) => {
                table?.chains.get_mut(name)?.rules.clone_from(rules);
                Some(())
            }
            Edit::RemoveSet(name) => remove_set(table?, name),
            Edit::AddElements(name, new) | Edit::AddJumps(name, new) => {
                let set = table?.sets.get_mut(name)?;
                let taken = new.keys().any(|key| set.elements.contains_key(key));
                set.elements.extend(new.clone());
                (!taken).then_some(())
            }
            Edit::RemoveElements(name, gone) => {
                let set = table?.sets.get_mut(name)?;
                gone.keys().try_for_each(|key| set.elements.remove(key).map(drop))
            }
            Edit::ClearElements(name) => table?.sets.get_mut(name).map(|set| set.elements.clear()),
            Edit::AppendForward(scope, rule) => {
                let rules = &mut self.forward.iter_mut().find(|it| it.scope == *scope)?.rules;
                let handle = rules.iter().map(|(handle, ..)| handle + 1).max().unwrap_or(1);
                rules.push((handle, true, rule.clone()));
                Some(())
            }
            Edit::RemoveForward(scope, handle) => {
                let rules = &mut self.forward.iter_mut().find(|it| it.scope == *scope)?.rules;
                rules.extract_if(.., |(it, ..)| it == handle).next().map(drop)
            }
            Edit::AddPass(..) | Edit::RemovePass(..) => None,
        }
    }
}

fn remove_chain(table: &mut Table, name: &str) -> Option<()> {
    let maps = table.sets.values().filter(|set| set.value == [Field::Chain]);
    let mut targets = maps.flat_map(|map| map.elements.values());
    let is_used = is_referenced(table, &Object::Chain(name.into()))
        || targets.any(|to| to == name.as_bytes());
    let chain = table.chains.remove(name).filter(|chain| chain.rules.is_empty());
    chain.filter(|_| !is_used).map(drop)
}

fn remove_set(table: &mut Table, name: &str) -> Option<()> {
    let is_used = is_referenced(table, &Object::Set(name.into()));
    table.sets.remove(name).filter(|_| !is_used).map(drop)
}

/// Whether a rule of the table jumps to this chain, or looks something up in this set.
fn is_referenced(table: &Table, object: &Object) -> bool {
    let expressions = table.chains.values().flat_map(|chain| &chain.rules).flatten();
    expressions.filter_map(reference).any(|it| it == *object)
}
