//! Tests which connections to released addresses are reset.

use super::*;

const RELEASED: IpAddr = IpAddr::V4(core::net::Ipv4Addr::new(10, 0, 0, 5));

/// The sandboxes that refuse packets for [`RELEASED`].
fn refusing(planner: &mut Planner) -> Vec<String> {
    let firewalls = planner.plan(&Busy::new()).desired.firewalls.iter();
    let refusing = firewalls.filter(|(_, firewall)| {
        let balance = firewall.sandbox().and_then(|it| it.balances.get(&WEB));
        balance.and_then(|it| it.get(RELEASED)).is_some_and(|it| it.slots().is_empty())
    });
    refusing.map(|(place, _)| format!("{place}")).collect()
}

#[test]
fn a_released_address_is_reset_only_for_its_clients_and_while_no_endpoint_has_it() {
    let mut planner = planner();
    let attach = |n, is_there| Step::Local { network: WEB, n, is_there };
    let remote = |row| Step::Endpoint { network: WEB, node: 2, n: 10, row };
    attach(1, true).happen(&mut planner);
    attach(3, true).happen(&mut planner);
    planner.handle_stale_connections([(id(1), RELEASED)].into());
    assert_eq!(refusing(&mut planner), ["/run/netns/1"]);
    for (taken, released) in [
        (remote(Some((5, 0, OwnerState::Alive))), remote(None)),
        (remote(Some((5, 1, OwnerState::Failed))), remote(None)),
        (attach(5, true), attach(5, false)),
    ] {
        taken.happen(&mut planner);
        assert!(refusing(&mut planner).is_empty(), "{taken:?}");
        released.happen(&mut planner);
        assert_eq!(refusing(&mut planner), ["/run/netns/1"]);
    }
    planner.handle_stale_connections(StaleConnections::new());
    assert!(refusing(&mut planner).is_empty());
}

#[test]
fn no_connection_is_reset_before_the_rows_of_other_hosts_have_arrived() {
    let mut planner = Planner::new(host(), Arc::new([(id(1), local(WEB, 1))].into()));
    planner.handle_catalog(catalog());
    planner.handle_stale_connections([(id(1), RELEASED)].into());
    assert!(refusing(&mut planner).is_empty());
    planner.handle_heard();
    assert_eq!(refusing(&mut planner), ["/run/netns/1"]);
}
