//! Sets up logging to standard error, as text or JSON, with a level that can change at run time.

use std::io::{self, IsTerminal};

use tracing_subscriber::{
    EnvFilter, Layer, Registry, fmt, layer::SubscriberExt, reload, util::SubscriberInitExt,
};

use crate::settings::{LogFormat, LogLevel, Settings};

/// A handle for changing the log level.
#[derive(Clone)]
pub(crate) struct Logging(reload::Handle<EnvFilter, Registry>);

/// Starts logging for the whole process.
pub(crate) fn start(settings: &Settings) -> Logging {
    let (filter, handle) = reload::Layer::new(settings.log_level.to_filter());
    // Any non-empty value disables colour (https://no-color.org).
    let plain = std::env::var_os("NO_COLOR").is_some_and(|value| !value.is_empty());
    let color = io::stderr().is_terminal() && !plain;
    let lines = match settings.log_format {
        LogFormat::Human => fmt::layer().with_writer(io::stderr).with_ansi(color).boxed(),
        LogFormat::Json => fmt::layer().json().flatten_event(true).with_writer(io::stderr).boxed(),
    };
    // This fails only if a subscriber is already installed, as in tests. That subscriber stays active.
    let _ = tracing_subscriber::registry().with(filter).with(lines).try_init();
    Logging(handle)
}

impl Logging {
    pub(crate) fn set_level(&self, level: &LogLevel) {
        // This fails only if logging never started, in which case there is nothing to change.
        let _ = self.0.reload(level.to_filter());
    }
}
