//! A host that no other member answers, and the command that reconnects it.

use std::net::SocketAddr;

use netdb::{DEFAULT_PORT, Info, MemberInfo, MemberState, NetDb, Stopped};
use netnode_api::doctor::{Cause, Finding};

use super::{fault, refused};

/// A fault if this host is alone, although the cluster has other members or seems to have.
pub(super) async fn examine(
    db: &NetDb,
    info: &Info,
    members: &[MemberInfo],
    refused_by: Option<&str>,
) -> Result<Option<Finding>, Stopped> {
    let is_up =
        |other: &&MemberInfo| !matches!(other.state, MemberState::Failed | MemberState::Left);
    let is_alone = members.iter().filter(is_up).all(|other| other.member.id == db.id());
    let unknown = if is_alone { db.unknown_sender().await? } else { None };
    let what = match (refused_by, unknown) {
        (Some(hosts), _) => refused::describe(hosts),
        (None, Some(address)) => format!(
            "cut off: a host at {} seems to belong to this cluster, but this host knows neither it nor its key. If this \
             host was away or was restored from a backup, run `netnode join TOKEN {}` here, with the token that `netdbctl \
             token show` prints there",
            address.ip(),
            as_argument(address)
        ),
        (None, None) if info.node.isolated => {
            "cut off: no other node of the cluster answers. If one is running at a new address, run `netnode join TOKEN \
             ADDRESS` here, with the token that `netdbctl token show` prints there"
                .to_owned()
        }
        (None, None) => return Ok(None),
    };
    Ok(Some(fault(Cause::CutOff, what)))
}

/// An address as a user would type it.
fn as_argument(address: SocketAddr) -> String {
    let ip = address.ip().to_canonical();
    if address.port() == DEFAULT_PORT {
        ip.to_string()
    } else {
        SocketAddr::new(ip, address.port()).to_string()
    }
}
