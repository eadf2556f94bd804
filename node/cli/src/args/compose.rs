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
#[derive(Clone, Debug, Default, Args)]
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

#[derive(Clone, Debug, Default, Args)]
pub(crate) struct PlaceServices {
    /// All services that run on this host (default: the current ones)
    #[arg(value_name = "SERVICE")]
    pub(crate) services: Vec<String>,
    /// Take a service off this host, even if its data is here (can be repeated)
    #[arg(long, value_name = "SERVICE")]
    pub(crate) drop: Vec<String>,
    /// Print the override file instead of creating it
    #[arg(long, conflicts_with = "json")]
    pub(crate) print: bool,
    /// Remove the services' pinned addresses, and pin none
    #[arg(long)]
    pub(crate) no_pins: bool,
    /// Confirm that you start the project with `netdbctl compose up`, so that a service can wait for a job on another host
    #[arg(long)]
    pub(crate) ordered: bool,
    /// Use the networks even if they belong to a project with other services
    #[arg(long)]
    pub(crate) share: bool,
}

#[derive(Debug, Subcommand)]
pub(crate) enum ComposeCommand {
    /// Choose the services that `docker compose up` starts on this host
    #[command(after_help = crate::help::compose::PLACE)]
    Place(PlaceServices),
    #[command(flatten)]
    Change(ComposeChange),
}

/// The subcommands that need only the project's name.
#[derive(Debug, Subcommand)]
pub(crate) enum ComposeChange {
    /// Remove the project's networks and placement from this host
    #[command(after_help = crate::help::compose::UNDO)]
    Undo {
        /// Continue even if other hosts use a service whose data is on this host
        #[arg(long)]
        force: bool,
    },
    /// Make this host the holder of a service with data
    #[command(after_help = crate::help::compose::PROMOTE)]
    Promote(HeldService),
    /// Let a service with data run on several hosts
    #[command(after_help = crate::help::compose::ALLOW_COPIES)]
    AllowCopies(HeldService),
}

#[derive(Debug, Args)]
pub(crate) struct HeldService {
    /// Service name in the Compose file, or a value of the label netnode.service
    pub(crate) service: String,
    /// The name is that of a container outside Compose, or of its service
    #[arg(long, conflicts_with = "project_name")]
    pub(crate) container: bool,
}
