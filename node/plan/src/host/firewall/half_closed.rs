//! Keeps the address translation of half-closed TCP connections.
//!
//! A client may close its sending side and then wait for the reply, as `nc -N` and `socat` do. By default, conntrack
//! forgets such a connection after 60 s. The reply is then no longer translated, and the client hangs.
//!
//! | chain | hook, priority | purpose |
//! | --- | --- | --- |
//! | `half-closed` | postrouting, srcnat - 5 | gives translated connections the timeout policy of the same name |
//!
//! A `nat` chain sees only the first packet of a connection, and only until an earlier chain has translated its source.

use alloc::vec;

use super::{
    Ct, Expr, Hook, HostFirewall, Kind, Meta, SandboxFirewall, Table,
    render::{BRIDGES_SET, chain, ct_has, meta_in_set},
    status,
};

/// The name of the chain and of the conntrack timeout policy.
pub const HALF_CLOSED: &str = "half-closed";
/// The time for which a half-closed connection may be idle. The kernel's default for open connections is five days.
pub const HALF_CLOSED_TIMEOUT_S: u32 = 24 * 60 * 60;
/// The chain's priority. The chain runs just before other programs' masquerade rules, which use priority `srcnat`.
const BEFORE_SRCNAT: i32 = 95;

/// Adds the chain that extends the conntrack timeout of half-closed TCP connections, if the table has DNAT rules.
pub(super) fn render(sandbox: &SandboxFirewall, host: Option<&HostFirewall>, table: &mut Table) {
    let ours = if host.is_some_and(HostFirewall::needs_guards) {
        // Match only connections to our own bridges, because other programs publish ports on the host too.
        meta_in_set(Meta::OutLink, BRIDGES_SET)
    } else if sandbox.has_virtual_addresses() {
        vec![]
    } else {
        return;
    };
    let rule = [ct_has(Ct::Status, status::DNAT), ours, vec![Expr::KeepHalfClosed]].concat();
    let keep = chain(Kind::Nat, Hook::Postrouting, BEFORE_SRCNAT, vec![rule]);
    table.add_chain(HALF_CLOSED, keep);
}
