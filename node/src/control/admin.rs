//! API handlers for administering the node: status, members, counters, keys, the join token, reload and
//! leave.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use axum::{Json, extract::State};
use netdb::{MemberInfo, Stopped, TOKEN_LASTS, TokenInfo};
use netnode_api::{
    error::{Code, Problem},
    hosts::{Action, Kind},
    keys::{Keys, RotateToken, Token},
    node::{Leave, Left, Member, MemberState, Reloaded, Stats, Status},
    settings::Setting,
};
use tokio::sync::oneshot;

use super::{
    Control, DaemonCommand, convert,
    names::Names,
    problem::{ApiError, JsonBody, Params},
    upgrade,
};
use crate::diagnose::{
    doctor,
    survivors::hosts::{self, Absence},
};

pub(super) async fn status(State(control): State<Arc<Control>>) -> Result<Json<Status>, ApiError> {
    let info = control.db.info().await?;
    let infos = control.db.members().await?;
    let networks = control.db.networks().await?;
    let mut members: BTreeMap<MemberState, usize> = BTreeMap::new();
    for info in &infos {
        *members.entry(convert::member_state(info.state)).or_default() += 1;
    }
    let warnings = doctor::status_warnings(&control.components).await?;
    let upgrade = upgrade::status(&control.db, &infos).await?;
    let node = info.node;
    Ok(Json(Status {
        version: env!("CARGO_PKG_VERSION").to_owned(),
        node: node.member.id.to_string(),
        name: node.name.to_string(),
        cluster: node.cluster.to_string(),
        address: control.wireguard.shown_address(&node.member).to_string(),
        generation: node.member.generation.0,
        uptime_ms: convert::millis(control.started.elapsed()),
        members,
        networks: networks.iter().map(convert::scope).collect(),
        keys: control.keys_response().await?,
        local_health: node.local_health,
        clock_offset_us: node.clock_offset,
        warnings,
        upgrade: Some(upgrade),
        encryption: Some(super::wireguard::encryption(&control.wireguard, &infos)),
    }))
}

pub(super) async fn members(
    State(control): State<Arc<Control>>,
) -> Result<Json<Vec<Member>>, ApiError> {
    let this = control.db.id();
    let members = control.db.members().await?;
    let routes = control.db.routes().await?;
    let address = |info: &MemberInfo| control.wireguard.shown_address(&info.member);
    let route = |info: &MemberInfo| {
        let used = routes.get(&info.member.id).unwrap_or(&info.member.addr);
        (*used != address(info)).then(|| used.to_string())
    };
    let status = control.wireguard.status();
    let path = |info: &MemberInfo| super::wireguard::path_to(&status, info.member.id, &members);
    let absences = hosts::absences(&control, &members).await?;
    let absence = |info: &MemberInfo| absences.get(&info.member.id);
    let shown = |info: &MemberInfo| Member {
        name: absence(info).map(|(name, _)| name).or(info.name.as_ref()).map(ToString::to_string),
        shut_down_us: match absence(info) {
            Some((_, Absence::ShutDown(it))) => Some(it.at_us),
            _ => None,
        },
        address: address(info).to_string(),
        route: route(info),
        way: path(info),
        ..convert::member(info, this)
    };
    Ok(Json(members.iter().map(shown).collect()))
}

pub(super) async fn stats(State(control): State<Arc<Control>>) -> Result<Json<Stats>, ApiError> {
    let stats = control.db.stats().await?;
    let (node, gossip, storage) = (&stats.node, &stats.gossip, &stats.storage);
    let (members, link) = (&gossip.membership, &gossip.link);
    let own = [
        ("tables_entries_fresh", node.entries_fresh),
        ("tables_entries_known", node.entries_known),
        ("tables_entries_relayed", node.entries_relayed),
        ("tables_takeovers", node.takeovers),
        ("tables_compares", node.compares),
        ("tables_differences", node.differences),
        ("tables_rows_gone", node.rows_gone),
        ("tables_chunks_served", node.chunks_served),
        ("tables_malformed", node.malformed),
        ("requests_dropped", node.requests_dropped),
        ("unproven_ignored", node.unproven_ignored),
        ("rows_refused", node.rows_refused),
        ("admissions_restored", node.admissions_restored),
        ("packets_sent", gossip.packets_sent),
        ("packets_sent_bytes", gossip.bytes_sent),
        ("packets_received", gossip.packets_received),
        ("packets_received_bytes", gossip.bytes_received),
        ("packets_frames_ignored", gossip.frames_ignored),
        ("packets_from_down", gossip.from_down),
        ("packets_outdated", gossip.outdated),
        ("packets_excluded", gossip.excluded),
        ("members_malformed", members.malformed),
        ("members_misdirected", members.misdirected),
        ("members_refused", members.members_refused),
        ("members_probes", members.probes),
        ("members_probes_failed", members.probes_failed),
        ("members_accusations", members.accusations),
        ("members_refutations", members.refutations),
        ("members_renewals", members.renewals),
        ("links_frames_sent", link.frames_sent),
        ("links_frames_repeated", link.frames_repeated),
        ("links_frames_acked", link.frames_acked),
        ("links_frames_lost", link.frames_lost),
        ("links_rtt_samples", link.rtt_samples),
        ("links_offset_samples", link.offset_samples),
        ("storage_commits", storage.commits),
        ("storage_transactions", storage.transactions),
        ("storage_failures", storage.failures),
        ("watches_open", stats.watches as u64),
    ];
    let mut counters: BTreeMap<String, u64> =
        own.into_iter().map(|(name, count)| (name.to_owned(), count)).collect();
    for (reason, count) in gossip.drops.iter() {
        counters.insert(format!("packets_dropped_{}", reason.name()), count);
    }
    counters.extend(stats.transport.named().map(|(name, n)| (format!("transport_{name}"), n)));
    Ok(Json(Stats { counters }))
}

pub(super) async fn keys(State(control): State<Arc<Control>>) -> Result<Json<Keys>, ApiError> {
    Ok(Json(control.keys_response().await?))
}

pub(super) async fn rotate_keys(
    State(control): State<Arc<Control>>,
) -> Result<Json<Keys>, ApiError> {
    control.db.rotate_keys().await?;
    control.record_event((Kind::Cluster, "keys", None), Action::Other, "rotation started").await;
    Ok(Json(control.keys_response().await?))
}

pub(super) async fn token(State(control): State<Arc<Control>>) -> Result<Json<Token>, ApiError> {
    let missing = || {
        let message = "this host has not received the cluster's current join token yet (the token changes when \
         a host leaves)";
        Problem::new(Code::Starting, message).with_hint("try again in a moment")
    };
    control.refuse_while_split().await?;
    let mut token = control.db.token().await?.ok_or_else(missing)?;
    let now = control.db.cluster_time().await?;
    if token.expires.is_some_and(|at| at <= now) {
        // Replace an expired token, because no host could join with it.
        token = control.db.rotate_token(Some(TOKEN_LASTS)).await?;
        tracing::info!(id = %token.id, "created a new join token because the previous token had expired");
    }
    control.token_response(token).await
}

pub(super) async fn rotate_token(
    State(control): State<Arc<Control>>,
    JsonBody(request): JsonBody<RotateToken>,
) -> Result<Json<Token>, ApiError> {
    let lifetime = request.expires_after_secs.map_or(TOKEN_LASTS, Duration::from_secs);
    let expires = Some(lifetime).filter(|lifetime| !lifetime.is_zero());
    control.refuse_while_split().await?;
    let token = control.db.rotate_token(expires).await?;
    let what = "rotated; the previous join token is no longer valid";
    control.record_event((Kind::Cluster, "token", None), Action::Other, what).await;
    control.token_response(token).await
}

impl Control {
    async fn keys_response(&self) -> Result<Keys, ApiError> {
        let mut keys = convert::keys(&self.db.keys().await?);
        let stragglers = self.db.stragglers().await?;
        if !stragglers.is_empty() {
            let names = Names::load_all(&self.db).await?;
            keys.stragglers = names.all(stragglers);
        }
        Ok(keys)
    }

    async fn refuse_while_split(&self) -> Result<(), ApiError> {
        let is_split = self.db.are_evictions_split().await?;
        if is_split {
            Err(Problem::new(Code::Conflict, doctor::keys::SPLIT_EVICTIONS_MESSAGE).into())
        } else {
            Ok(())
        }
    }

    async fn token_response(&self, token: TokenInfo) -> Result<Json<Token>, ApiError> {
        let advertised = self.db.info().await?.node.member.addr;
        let address = self.wireguard.join_address().unwrap_or_else(|| {
            // If the host listens on all addresses but advertises the loopback address, it has no network connection at
            // the moment. Other hosts can't join at that address, so show a placeholder instead.
            let is_offline =
                advertised.ip().is_loopback() && self.db.local_addr().ip().is_unspecified();
            if is_offline {
                format!("ADDRESS:{}", advertised.port())
            } else {
                advertised.to_string()
            }
        });
        let (id, expires_us) = (token.id.to_string(), token.expires.map(|wall| wall.0));
        Ok(Json(Token { text: token.text, id, expires_us, address }))
    }
}

pub(super) async fn reload(
    State(control): State<Arc<Control>>,
) -> Result<Json<Reloaded>, ApiError> {
    let (reply, answer) = oneshot::channel();
    control.commands.send(DaemonCommand::Reload(reply)).await.map_err(|_| Stopped)?;
    let reloaded = answer.await.map_err(|_| Stopped)??;
    let subject = (Kind::Host, control.db.name().as_str(), None);
    control.record_event(subject, Action::Other, "settings reloaded").await;
    Ok(Json(reloaded))
}

pub(super) async fn settings(
    State(control): State<Arc<Control>>,
) -> Result<Json<Vec<Setting>>, ApiError> {
    let (reply, answer) = oneshot::channel();
    control.commands.send(DaemonCommand::Settings(reply)).await.map_err(|_| Stopped)?;
    Ok(Json(answer.await.map_err(|_| Stopped)?))
}

pub(super) async fn leave(
    State(control): State<Arc<Control>>,
    Params(Leave { force }): Params<Leave>,
) -> Result<Json<Left>, ApiError> {
    control.refuse_while_held()?;
    if !force {
        super::leaving::check(&control).await?;
    }
    let subject = (Kind::Host, control.db.name().as_str(), None);
    control.record_event(subject, Action::Other, "leaving the cluster").await;
    let Json(wireguard) = super::wireguard::show(State(Arc::clone(&control))).await?;
    let (reply, answer) = oneshot::channel();
    control.commands.send(DaemonCommand::Leave(reply)).await.map_err(|_| Stopped)?;
    let (mut left, stopped) = answer.await.map_err(|_| Stopped)?;
    left.warnings.extend(wireguard.leave_warning(&control.db.id().to_string()));
    stopped.map_err(|error| ApiError::from(error).with_warnings(&left.warnings))?;
    Ok(Json(left))
}
