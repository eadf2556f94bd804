//! The options of `netdbctl compose`.

use clap::{Args, Subcommand};

#[derive(Debug, Args)]
pub(crate) struct Compose {
    #[command(flatten)]
    pub(crate) files: Files,
    /// Show what would change, and change nothing
    #[arg(long, global = true)]
    pub(crate) dry_run: bool,
    /// Use the networks even if they belong to a project with other services
    #[arg(long)]
    pub(crate) share: bool,
    /// Print the output as JSON
    #[arg(long, global = true)]
    pub(crate) json: bool,
    #[command(subcommand)]
    pub(crate) command: Option<ComposeCommand>,
}

/// The options that are passed on to Compose.
#[derive(Debug, Default, Args)]
pub(crate) struct Files {
    /// Compose file (can be repeated)
    #[arg(long, short, global = true, value_name = "PATH")]
    pub(crate) file: Vec<String>,
    /// Project name
    #[arg(long, short, global = true, value_name = "NAME")]
    pub(crate) project_name: Option<String>,
    /// Environment file (can be repeated)
    #[arg(long, global = true, value_name = "PATH")]
    pub(crate) env_file: Vec<String>,
    /// Working directory of the project
    #[arg(long, global = true, value_name = "PATH")]
    pub(crate) project_directory: Option<String>,
}

#[derive(Debug, Subcommand)]
pub(crate) enum ComposeCommand {
    /// Remove the project's networks from this host
    #[command(after_help = crate::help::compose::UNDO)]
    Undo,
    /// Move a service's names to its container on this host
    #[command(after_help = crate::help::compose::PROMOTE)]
    Promote {
        /// Service name in the Compose file
        service: String,
    },
    /// Let a service's names lead to its containers on all hosts
    #[command(after_help = crate::help::compose::ALLOW_COPIES)]
    AllowCopies {
        /// Service name in the Compose file
        service: String,
    },
}
