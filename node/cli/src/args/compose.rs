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
#[expect(clippy::struct_excessive_bools, reason = "each is a flag")]
pub(crate) struct PlaceServices {
    /// All services that run on this host (default: the current ones)
    #[arg(value_name = "SERVICE")]
    pub(crate) services: Vec<String>,
    /// Place the services on another host, over SSH
    #[arg(long, value_name = "HOST", conflicts_with = "print")]
    pub(crate) host: Option<String>,
    /// Directory for that host's first copy of the project (default: the same path as here)
    #[arg(long, value_name = "PATH", requires = "host")]
    pub(crate) directory: Option<String>,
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
    /// Choose the services that run on a host
    #[command(after_help = crate::help::compose::PLACE)]
    Place(PlaceServices),
    /// Send the project's files to its hosts, and start all services in order
    #[command(after_help = crate::help::compose::UP)]
    Up(Up),
    /// Move a service with its data to another host
    #[command(after_help = crate::help::compose::MOVE)]
    Move(MoveService),
    /// List the services of all hosts
    #[command(after_help = crate::help::compose::PS)]
    Ps,
    /// Print the logs of services on any host
    #[command(after_help = crate::help::compose::LOGS)]
    Logs(Logs),
    /// Run a command in a service's container, on any host
    #[command(after_help = crate::help::compose::EXEC)]
    Exec(Exec),
    #[command(flatten)]
    Change(ComposeChange),
    /// Answer the requests that another host's netdbctl sends over SSH
    #[command(after_help = crate::help::compose::AGENT)]
    Agent {
        /// `root` to require root's privileges, or an encoded `exec` request
        request: Option<String>,
    },
}

#[derive(Debug, Args)]
#[expect(clippy::struct_excessive_bools, reason = "each is a flag of Compose")]
pub(crate) struct Up {
    /// Start only these services and their dependencies
    #[arg(value_name = "SERVICE")]
    pub(crate) services: Vec<String>,
    /// Pull newer images first
    #[arg(long)]
    pub(crate) pull: bool,
    /// Build the images first, from each host's own checkout
    #[arg(long)]
    pub(crate) build: bool,
    /// Remove the containers of services that a host no longer runs
    #[arg(long)]
    pub(crate) remove_orphans: bool,
    /// Leave the containers running in the background, as always
    #[arg(long, short)]
    detach: bool,
}

#[derive(Debug, Args)]
pub(crate) struct MoveService {
    /// Service name in the Compose file
    pub(crate) service: String,
    /// The host that is to run the service
    pub(crate) host: String,
    /// Directory for that host's first copy of the project (default: the same path as here)
    #[arg(long, value_name = "PATH")]
    pub(crate) directory: Option<String>,
    /// Do not prompt for confirmation
    #[arg(long, short)]
    pub(crate) yes: bool,
}

#[derive(Debug, Args)]
pub(crate) struct Logs {
    /// Services (default: all)
    #[arg(value_name = "SERVICE")]
    pub(crate) services: Vec<String>,
    /// Keep printing new lines
    #[arg(long, short)]
    pub(crate) follow: bool,
    /// Number of lines to print from the end of each log
    #[arg(long, short = 'n', value_name = "LINES")]
    pub(crate) tail: Option<String>,
    /// Print only lines after this time, such as 42m or 2027-01-02T13:23:37Z
    #[arg(long, value_name = "TIME")]
    pub(crate) since: Option<String>,
    /// Print only lines before this time
    #[arg(long, value_name = "TIME")]
    pub(crate) until: Option<String>,
    /// Print each line's time
    #[arg(long, short)]
    pub(crate) timestamps: bool,
    // This replaces the global option, so that `-f` means `--follow` as in Compose.
    /// Compose file (can be repeated)
    #[arg(long, value_name = "PATH")]
    file: Vec<String>,
}

#[derive(Debug, Args)]
pub(crate) struct Exec {
    /// Service name in the Compose file
    pub(crate) service: String,
    /// The program and its arguments
    #[arg(required = true, trailing_var_arg = true, allow_hyphen_values = true)]
    pub(crate) command: Vec<String>,
    /// The host to use, if the service runs on several
    #[arg(long, value_name = "HOST")]
    pub(crate) host: Option<String>,
    /// The replica to use, if the service has several on its host
    #[arg(long, value_name = "NUMBER")]
    pub(crate) index: Option<String>,
    /// Set an environment variable (can be repeated)
    #[arg(long, short, value_name = "NAME=VALUE")]
    pub(crate) env: Vec<String>,
    /// Run the command as this user
    #[arg(long, short)]
    pub(crate) user: Option<String>,
    /// Working directory in the container
    #[arg(long, short, value_name = "PATH")]
    pub(crate) workdir: Option<String>,
    /// Don't allocate a terminal
    #[arg(long, short = 'T')]
    pub(crate) no_tty: bool,
    /// Pass the standard input on, as always
    #[arg(long, short)]
    interactive: bool,
    /// Allocate a terminal if this command has one, as by default
    #[arg(long, short, conflicts_with = "no_tty")]
    tty: bool,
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
