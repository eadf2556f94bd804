//! Finishes the reconnections that release 0.3 has begun and saved in the state file. Docker has forgotten those
//! containers' settings for the network, so a restart would not bring the network back.
//!
//! netnode must never disconnect a running container. Docker would rebuild its gateway and rename its interfaces, which
//! ends its connections and can open a way out past its VPN.

use crate::{
    env::Env,
    error::{Result, if_found},
    notes::record_attempt,
    state::Reattachment,
};

/// Connects each container again. If that fails, `doctor` shows the error until a later attempt succeeds.
pub(crate) async fn resume(env: &Env) {
    for pending in env.state.reattachments() {
        let task = format!("connect container {} to its network again", pending.name);
        record_attempt(&task, connect(env, &pending).await.err());
    }
}

async fn connect(
    env: &Env,
    pending @ Reattachment { container, network, settings, .. }: &Reattachment,
) -> Result<()> {
    let found = if_found(env.engine.container(container).await)?;
    let mut networks = found.iter().flat_map(|it| it.network_settings.networks.values());
    if !networks.any(|it| *network == it.network_id) {
        tracing::info!(container, "reconnecting a container that has lost its endpoint");
        if_found(env.engine.connect(network, container, settings).await)?;
    }
    env.state.change(|all| all.reattachments.retain(|it| it != pending))
}
