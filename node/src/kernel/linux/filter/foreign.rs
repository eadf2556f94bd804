//! Reads other programs' tables that filter packets. They are never changed, but for our rule in the chain that
//! Docker's engine has for others.

use std::{collections::BTreeMap, io};

use netnode_plan::host::firewall::{
    Chain, ENGINE_COMMENT, ENGINE_TABLE, ENGINE_USER, Hook, Other, Scope, TABLE, Table, UserChain,
};

use super::{
    body, decode, dump, elements, fill,
    numbers::{GETCHAIN, GETRULE, GETSET, INET, IP, IP6, UNSPEC, chain, rule, set},
};
use crate::kernel::linux::{
    attributes::{Attributes, Read},
    socket::Socket,
};

/// Those tables that have chains at a hook, with all their chains and the sets that their rules use.
pub(super) fn look(socket: &mut Socket, hook: &Hook) -> io::Result<Vec<Other>> {
    let mut tables: BTreeMap<(u8, String), Table> = BTreeMap::new();
    for bytes in dump(socket, UNSPEC, GETCHAIN, Attributes::default())? {
        let (Some(family), Some(read)) = (bytes.first(), body(&bytes)) else { continue };
        let (Some(table), Some((name, base))) =
            (read.text(chain::TABLE), decode::chain(*family, read))
        else {
            continue;
        };
        if scope(*family).is_some() && (*family, table) != (INET, TABLE) {
            let table = tables.entry((*family, table.to_owned())).or_default();
            table.chains.insert(name, Chain { base, rules: Vec::new() });
        }
    }
    let is_there = |chain: &Chain| chain.base.as_ref().is_some_and(|base| base.hook == *hook);
    tables.retain(|_, table| table.chains.values().any(is_there));
    let mut others = Vec::new();
    for ((family, name), mut table) in tables {
        let Some(scope) = scope(family) else { continue };
        let has_engine = name == ENGINE_TABLE && table.chains.contains_key(ENGINE_USER);
        let mut user = Vec::new();
        for bytes in dump(socket, family, GETRULE, Attributes::default().text(rule::TABLE, &name))?
        {
            let Some(read) = body(&bytes) else { continue };
            let Some((chain, rule)) = decode::rule(read) else { continue };
            if has_engine && chain == ENGINE_USER {
                let handle = read.get(rule::HANDLE).and_then(|bytes| bytes.try_into().ok());
                let is_ours = read.get(rule::USERDATA) == Some(&comment());
                let handle = handle.map(u64::from_be_bytes).unwrap_or_default();
                user.push((handle, is_ours, rule.clone()));
            }
            if let Some(chain) = table.chains.get_mut(&chain) {
                chain.rules.push(rule);
            }
        }
        let user = has_engine.then(|| UserChain::of(&user));
        let mut other = Other { scope, name, table, user };
        sets(socket, family, &mut other, hook)?;
        others.push(other);
    }
    Ok(others)
}

/// The kernel's number for a family.
pub(super) fn family(scope: Scope) -> u8 {
    match scope {
        Scope::Inet => INET,
        Scope::Ip => IP,
        Scope::Ip6 => IP6,
    }
}

/// The comment of our rule, as `nft` and `iptables` have it: its type, its length, and a text that ends with zero.
pub(super) fn comment() -> Vec<u8> {
    let text = [ENGINE_COMMENT.as_bytes(), &[0]].concat();
    [vec![0, u8::try_from(text.len()).unwrap_or(u8::MAX)], text].concat()
}

fn scope(family: u8) -> Option<Scope> {
    match family {
        INET => Some(Scope::Inet),
        IP => Some(Scope::Ip),
        IP6 => Some(Scope::Ip6),
        _ => None,
    }
}

/// Sets with ranges or with elements that expire are left out.
fn sets(socket: &mut Socket, family: u8, other: &mut Other, hook: &Hook) -> io::Result<()> {
    let needed = other.sets(hook);
    if needed.is_empty() {
        return Ok(());
    }
    for bytes in dump(socket, family, GETSET, Attributes::default().text(set::TABLE, &other.name))?
    {
        let read = body(&bytes).filter(|read: &Read<'_>| decode::is_plain(*read));
        let Some((name, mut set)) = read.and_then(decode::set) else { continue };
        if !needed.contains(&name) {
            continue;
        }
        fill(&mut set, || elements(socket, family, &other.name, &name))?;
        other.table.sets.insert(name, set);
    }
    Ok(())
}
