//! The settings of a running node.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// A netnode setting and its current value.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Setting {
    /// The name of the setting in the configuration file.
    pub name: String,
    /// The group that the setting is listed under.
    pub group: String,
    /// The help text of the setting.
    pub help: String,
    /// The type of the value, such as `TIME`, `BYTES` or `N`, or a list of the allowed values.
    pub unit: String,
    /// The current value, if set.
    pub value: Option<String>,
    /// The default value in the current profile, if any.
    pub default: Option<String>,
    /// Where the current value was set.
    pub origin: Origin,
    /// Whether the setting can be changed with a reload. If false, a change requires a restart.
    pub live: bool,
}

/// Where the value of a setting was set.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema, strum::Display)]
#[serde(tag = "by", rename_all = "snake_case")]
#[strum(serialize_all = "lowercase")]
pub enum Origin {
    /// The value is the profile's default or the built-in default.
    Default,
    /// The value comes from the configuration file.
    #[strum(to_string = "{path}:{line}")]
    File {
        /// The path of the configuration file.
        path: String,
        /// The line number in the file, starting at 1.
        line: usize,
    },
    /// The value comes from an environment variable.
    #[strum(to_string = "environment {variable}")]
    Environment {
        /// The name of the environment variable.
        variable: String,
    },
    /// The value comes from a command-line flag.
    #[strum(to_string = "flag {flag}")]
    Flag {
        /// The name of the flag.
        flag: String,
    },
}
