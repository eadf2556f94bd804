//! Reads and updates this node's Node object: its pod subnets, the label of a member, and the condition
//! `NetworkUnavailable`.

use std::time::SystemTime;

use ipnet::IpNet;
use serde_json::{Value, json};

use super::{
    api::{ApiServer, MEMBER_LABEL},
    options::Options,
};
use crate::Failure;

const CONDITION: &str = "NetworkUnavailable";

/// Writes the label and the condition, unless `node` has them already. `fault` says why the pod network is broken.
pub(super) async fn update(
    api: &ApiServer,
    (name, node): (&str, &Value),
    cluster: &str,
    fault: Option<&str>,
) -> Result<(), Failure> {
    let (status, reason) =
        if fault.is_some() { ("True", "NetnodeFault") } else { ("False", "NetnodeIsReady") };
    let message = fault.unwrap_or("netnode provides the pod network");
    let mut conditions =
        node.pointer("/status/conditions").and_then(Value::as_array).into_iter().flatten();
    let is_current =
        |it: &Value| it["type"] == CONDITION && it["status"] == status && it["message"] == message;
    if label(node) == Some(cluster) && conditions.any(is_current) {
        return Ok(());
    }
    let now = humantime::format_rfc3339_seconds(SystemTime::now()).to_string();
    let condition = json!({
        "type": CONDITION, "status": status, "reason": reason, "message": message,
        "lastHeartbeatTime": now, "lastTransitionTime": now,
    });
    api.patch_node(name, patch(Some(cluster), &[condition])).await
}

/// Removes the label from a node that is no longer a member, so that no other node waits for it.
pub(super) async fn clear_label(api: &ApiServer, name: &str) -> Result<(), Failure> {
    if label(&api.node(name).await?).is_none() {
        return Ok(());
    }
    api.patch_node(name, patch(None, &[])).await
}

/// Removes the label and the condition.
pub(super) async fn withdraw(api: &ApiServer, name: &str) -> Result<(), Failure> {
    api.patch_node(name, patch(None, &[json!({ "type": CONDITION, "$patch": "delete" })])).await
}

/// Fails if Kubernetes has given the node a subnet outside `POD_SUBNETS`, because kube-proxy then takes pods for
/// external clients.
pub(super) fn check_subnets(node: &Value, options: &Options) -> Result<(), Failure> {
    let assigned = node.pointer("/spec/podCIDRs").and_then(Value::as_array).into_iter().flatten();
    let mut assigned = assigned.filter_map(|it| it.as_str()?.parse::<IpNet>().ok());
    let is_outside = |subnet: &IpNet| {
        let mut same_family =
            options.pod_subnets.iter().filter(|it| it.addr().is_ipv4() == subnet.addr().is_ipv4());
        same_family.clone().next().is_some() && !same_family.any(|it| it.contains(subnet))
    };
    let Some(outside) = assigned.find(is_outside) else { return Ok(()) };
    let message = format!(
        "POD_SUBNETS doesn't contain this node's podCIDR {outside}, so Services hide the addresses of pods"
    );
    Err(Failure::new(message)
        .with_hint("set POD_SUBNETS in netnode.yaml to the cluster's pod subnet"))
}

fn label(node: &Value) -> Option<&str> {
    node.pointer("/metadata/labels")?.get(MEMBER_LABEL)?.as_str()
}

fn patch(cluster: Option<&str>, conditions: &[Value]) -> Value {
    json!({ "metadata": { "labels": { MEMBER_LABEL: cluster } }, "status": { "conditions": conditions } })
}
