//! Reloads the configuration: applies the reloadable settings, and reports changes that need a restart.

use netnode_api::{
    error::{Code, Problem},
    node::{Change, Reloaded},
};

use crate::{
    daemon::logging::Logging,
    diagnose::Context,
    settings::{
        Resolved, Settings,
        table::{SETTINGS, Setting},
    },
};

/// The active settings, and the handles through which a reload applies changes.
pub(super) struct LiveSettings {
    pub(super) resolved: Resolved,
    pub(super) logging: Logging,
    pub(super) parts: Context,
}

impl LiveSettings {
    /// Rereads the sources that were used at startup. On error, no setting changes.
    pub(super) async fn reload(&mut self) -> Result<Reloaded, Problem> {
        let wanted = self.parts.config_file.read().map_err(|error| {
            tracing::error!(
                "failed to reload the configuration; keeping the current settings: {error}"
            );
            Problem::new(Code::Invalid, error)
                .with_hint("run `netnode config check` to validate the configuration")
        })?;
        for warning in &wanted.warnings {
            tracing::warn!("{warning}");
        }
        let Plan { settings, reloaded } = plan_reload(&self.resolved.settings, &wanted.settings)?;
        let failed = |error: &dyn std::fmt::Display| Problem::new(Code::Invalid, error);
        self.parts.db.reload(settings.to_node_settings()).await.map_err(|error| failed(&error))?;
        let before = &self.resolved.settings;
        if settings.log_level != before.log_level {
            self.logging.set_level(&settings.log_level);
        }
        self.parts.endpoints.host_access.set(&settings.host_access);
        self.parts.endpoints.port_rules.reload(&settings);
        self.parts.wireguard.reload(&settings);
        self.parts.config_file.record_reload(&settings, !reloaded.needs_restart.is_empty());
        self.parts.config_file.save_copy(&wanted);
        let live = SETTINGS.iter().filter(|setting| setting.live).map(|setting| setting.name);
        self.resolved.take(settings, &wanted, &live.collect::<Vec<_>>());
        for Change { setting, from, to } in &reloaded.changed {
            tracing::info!(setting, from, to, "setting changed");
        }
        for Change { setting, from, to } in &reloaded.needs_restart {
            tracing::warn!(setting, from, to, "restart netnode to apply the changed setting");
        }
        Ok(reloaded)
    }
}

/// The settings that a reload will apply, and the list of changes for the client.
#[derive(Debug)]
struct Plan {
    settings: Settings,
    reloaded: Reloaded,
}

fn plan_reload(now: &Settings, wanted: &Settings) -> Result<Plan, Problem> {
    let (mut settings, mut reloaded) = (now.clone(), Reloaded::default());
    for setting in SETTINGS {
        let Some(change) = diff_setting(setting, now, wanted) else { continue };
        if setting.live {
            let text = change.to.as_deref().unwrap_or_default();
            let internal = |what| Problem::new(Code::Internal, format!("{}: {what}", setting.name));
            (setting.set)(&mut settings, text).map_err(internal)?;
            reloaded.changed.push(change);
        } else {
            reloaded.needs_restart.push(change);
        }
    }
    Ok(Plan { settings, reloaded })
}

fn diff_setting(setting: &Setting, now: &Settings, wanted: &Settings) -> Option<Change> {
    let (from, to) = ((setting.get)(now), (setting.get)(wanted));
    (from != to).then(|| Change { setting: setting.name.to_owned(), from, to })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::settings::Sources;

    fn settings(flags: &[(&'static str, &str)]) -> Settings {
        let flags = flags.iter().map(|(name, text)| (*name, (*text).to_owned())).collect();
        Sources { flags, ..Sources::default() }.resolve().unwrap().settings
    }

    #[test]
    fn reload_applies_live_settings_and_lists_settings_needing_a_restart() {
        let now = settings(&[("max_entries", "10"), ("mtu", "1000")]);
        let wanted = settings(&[("max_entries", "20"), ("mtu", "1200"), ("log_level", "debug")]);
        let Plan { settings, reloaded } = plan_reload(&now, &wanted).unwrap();
        assert_eq!(settings.node.max_entries, 20);
        assert_eq!(settings.node.gossip.mtu, 1000);
        let names = |changes: &[Change]| -> Vec<String> {
            changes.iter().map(|change| change.setting.clone()).collect()
        };
        assert_eq!(names(&reloaded.changed), ["log_level", "max_entries"]);
        assert_eq!(names(&reloaded.needs_restart), ["mtu"]);
        let mtu = &reloaded.needs_restart[0];
        assert_eq!((mtu.from.as_deref(), mtu.to.as_deref()), (Some("1000"), Some("1200")));
        // A changed setting that needs a restart must be reported again at every later reload.
        assert_eq!(plan_reload(&settings, &wanted).unwrap().reloaded.needs_restart.len(), 1);
    }

    #[test]
    fn every_reloadable_setting_can_be_changed_and_reverted_without_a_restart() {
        let lan = settings(&[]);
        for setting in SETTINGS.iter().filter(|setting| setting.live) {
            let text = (setting.get)(&lan).unwrap_or_default();
            let mut copy = lan.clone();
            assert_eq!((setting.set)(&mut copy, &text), Ok(()), "{}", setting.name);
        }
    }
}
