//! API handler that explains how traffic to virtual IPs is distributed among backends.

use std::sync::Arc;

use axum::{Json, extract::State};
use netnode_api::lb::{BackendShare, LbQuery, VirtualAddress};
use netnode_plan::{
    host::lb::{Explained, Share},
    records::{ServiceId, ServiceRecord},
};

use super::{
    Control, convert,
    names::Names,
    problem::{ApiError, Params},
};

pub(super) async fn show(
    State(control): State<Arc<Control>>,
    Params(LbQuery { endpoint, service }): Params<LbQuery>,
) -> Result<Json<Vec<VirtualAddress>>, ApiError> {
    let sandbox = endpoint.map(|text| control.endpoints.sandbox_of(&text)).transpose()?;
    let only = service.map(|text| control.services.find(&text)).transpose()?.map(|(id, _)| id);
    let all = control.services.all();
    let asked = all.iter().filter(|(id, listed)| {
        only.is_none_or(|only| only == *id)
            && sandbox.as_ref().is_none_or(|(_, on)| on.contains(&listed.record.network))
    });
    let asked: Vec<ServiceId> = asked.map(|(id, _)| id).collect();
    let explained = control.endpoints.explain(asked).await?;
    let names = Names::load(&control.db).await?;
    let mut shown = Vec::new();
    for (id, addresses) in explained {
        if let Some(listed) = all.get(id) {
            shown.extend(
                addresses.iter().map(|of| address_to_api(&control, &listed.record, of, &names)),
            );
        }
    }
    shown.sort_by(|one, other| (&one.service, &one.vip).cmp(&(&other.service, &other.vip)));
    Ok(Json(shown))
}

fn address_to_api(
    control: &Control,
    record: &ServiceRecord,
    explained: &Explained,
    names: &Names,
) -> VirtualAddress {
    let catalog = control.networks.catalog();
    let listed = catalog.get(record.network);
    VirtualAddress {
        service: record.name.to_string(),
        network: listed.map(|listed| listed.record.name.to_string()),
        vip: explained.vip.to_string(),
        balanced: control.endpoints.is_used(record.network),
        backends: explained.shares.iter().map(|of| share_to_api(of, names)).collect(),
    }
}

fn share_to_api(share: &Share, names: &Names) -> BackendShare {
    let Share { endpoint, node, state, backend, address, slots: (own, all), idle, .. } = share;
    let count = |slots: &usize| f64::from(u32::try_from(*slots).unwrap_or(u32::MAX));
    BackendShare {
        task: backend.task.to_string(),
        name: endpoint.to_string(),
        address: address.map(|address| address.to_string()),
        node: names.who(*node),
        node_state: convert::row_state(*state),
        weight: backend.weight,
        share_percent: if *all == 0 { 0.0 } else { 100.0 * count(own) / count(all) },
        why: idle.map(|idle| idle.to_string()),
    }
}
