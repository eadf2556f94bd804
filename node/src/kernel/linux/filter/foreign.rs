//! Reads Docker's nftables tables. The only change that netnode makes to them is one rule in `DOCKER-USER`.

use std::{collections::BTreeMap, io};

use netnode_plan::host::firewall::{
    Chain, ENGINE_COMMENT, ENGINE_TABLE, ENGINE_USER, Other, Scope, Table, UserChain,
};

use super::{
    body, decode, dump,
    numbers::{GETCHAIN, GETRULE, INET, IP, IP6, UNSPEC, chain, rule},
};
use crate::kernel::linux::{attributes::Attributes, socket::Socket};

/// Reads Docker's filter tables with all their chains and rules.
pub(super) fn read_tables(socket: &mut Socket) -> io::Result<Vec<Other>> {
    let mut tables: BTreeMap<u8, Table> = BTreeMap::new();
    for bytes in dump(socket, UNSPEC, GETCHAIN, Attributes::default())? {
        let (Some(family), Some(read)) = (bytes.first(), body(&bytes)) else { continue };
        if read.text(chain::TABLE) == Some(ENGINE_TABLE)
            && let Some((name, base)) = decode::chain(*family, read)
        {
            tables
                .entry(*family)
                .or_default()
                .chains
                .insert(name, Chain { base, rules: Vec::new() });
        }
    }
    tables.retain(|_, table| table.chains.contains_key(ENGINE_USER));
    let mut others = Vec::new();
    for (family, mut table) in tables {
        let Some(scope) = scope(family) else { continue };
        let mut user = Vec::new();
        for bytes in
            dump(socket, family, GETRULE, Attributes::default().text(rule::TABLE, ENGINE_TABLE))?
        {
            let Some(read) = body(&bytes) else { continue };
            let Some((chain, rule)) = decode::rule(read) else { continue };
            if chain == ENGINE_USER {
                let handle = read.get(rule::HANDLE).and_then(|bytes| bytes.try_into().ok());
                let is_ours = read.get(rule::USERDATA) == Some(&comment());
                let handle = handle.map(u64::from_be_bytes).unwrap_or_default();
                user.push((handle, is_ours, rule.clone()));
            }
            if let Some(chain) = table.chains.get_mut(&chain) {
                chain.rules.push(rule);
            }
        }
        others.push(Other { scope, table, user: UserChain::of(&user) });
    }
    Ok(others)
}

/// Returns the `NFPROTO_*` constant of a table family.
pub(super) fn family(scope: Scope) -> u8 {
    match scope {
        Scope::Inet => INET,
        Scope::Ip => IP,
        Scope::Ip6 => IP6,
    }
}

/// Encodes our rule's comment as `nft` and `iptables` do: type, length and NUL-terminated text.
pub(super) fn comment() -> Vec<u8> {
    let text = [ENGINE_COMMENT.as_bytes(), &[0]].concat();
    [vec![0, u8::try_from(text.len()).unwrap_or(u8::MAX)], text].concat()
}

pub(super) fn scope(family: u8) -> Option<Scope> {
    match family {
        INET => Some(Scope::Inet),
        IP => Some(Scope::Ip),
        IP6 => Some(Scope::Ip6),
        _ => None,
    }
}
