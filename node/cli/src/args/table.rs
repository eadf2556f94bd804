//! Arguments of `netdbctl table`.

use std::path::PathBuf;

use clap::{Args as ClapArgs, Subcommand, ValueEnum};
use netnode_api::rows::{Lifetime, RowQuery};

use super::{Format, Json};
use crate::help::table as help;

#[derive(Debug, Subcommand)]
pub(crate) enum Table {
    /// List the tables that contain rows
    #[command(after_help = help::LS)]
    Ls {
        /// Limit the output to this network
        network: Option<String>,
        #[command(flatten)]
        format: Format,
    },
    /// Print rows and their metadata
    #[command(after_help = help::DUMP)]
    Dump {
        #[command(flatten)]
        select: Select,
        #[command(flatten)]
        format: Format,
        /// Print CSV that is safe to open in a spreadsheet
        #[arg(long, conflicts_with_all = ["json", "jsonl", "wide", "raw"])]
        csv: bool,
        /// Print values as stored, without decoding them into fields
        #[arg(long)]
        raw: bool,
    },
    /// Print the current rows, then stream changes
    #[command(after_help = help::WATCH)]
    Watch {
        #[command(flatten)]
        select: Select,
        /// Print one JSON object per line
        #[arg(long)]
        jsonl: bool,
        /// Print values as stored, without decoding them into fields
        #[arg(long)]
        raw: bool,
        /// Skip the current rows and print only changes
        #[arg(long)]
        changes: bool,
        /// Exit after this number of events
        #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
        count: Option<u64>,
    },
    /// Print the row with the specified key
    #[command(after_help = help::GET)]
    Get {
        #[command(flatten)]
        place: RowArgs,
        /// Include only tables with this lifetime
        #[arg(long, value_enum)]
        lifetime: Option<LifetimeArg>,
        /// Include rows owned by failed hosts
        #[arg(long)]
        failed: bool,
        #[command(flatten)]
        format: Format,
        /// Print only the value, which is escaped only on a terminal; exactly one row must match
        #[arg(long, conflicts_with_all = ["json", "jsonl", "wide"])]
        value: bool,
    },
    /// Create a row that does not exist yet
    #[command(after_help = help::WRITE)]
    Create(WriteArgs),
    /// Update an existing row
    #[command(after_help = help::WRITE)]
    Update(WriteArgs),
    /// Create a row, or update it if it exists
    #[command(after_help = help::WRITE)]
    Upsert(WriteArgs),
    /// Delete a row
    #[command(after_help = help::DELETE)]
    Delete {
        #[command(flatten)]
        place: RowArgs,
        /// Lifetime of the table
        #[arg(long, value_enum, default_value = "cluster")]
        lifetime: LifetimeArg,
        #[command(flatten)]
        json: Json,
    },
    /// Import rows from a file
    #[command(after_help = help::LOAD)]
    Load {
        /// Network whose tables this host replicates (see `netdbctl scope`)
        network: String,
        /// Table name
        table: String,
        /// File to read, or `-` for standard input
        #[arg(value_name = "FILE", conflicts_with = "file")]
        input: Option<PathBuf>,
        /// File to read (alternative to the positional argument)
        #[arg(long, value_name = "PATH", required_unless_present = "input")]
        file: Option<PathBuf>,
        /// Format of the file
        #[arg(long, value_enum, default_value = "tsv")]
        from: RowFormat,
        /// Lifetime of the table (default: cluster)
        #[arg(long, value_enum)]
        lifetime: Option<LifetimeArg>,
        /// Report an error for existing rows instead of overwriting them
        #[arg(long)]
        create: bool,
        /// Continue after an invalid row (by default the import stops, although a few later rows may be written)
        #[arg(long)]
        keep_going: bool,
        #[command(flatten)]
        json: Json,
    },
}

#[derive(Debug, ClapArgs)]
pub(crate) struct Select {
    /// Same as `--network`
    #[arg(value_name = "NETWORK", conflicts_with = "network")]
    pub(crate) in_network: Option<String>,
    /// Same as `--table`
    #[arg(value_name = "TABLE", conflicts_with = "table")]
    pub(crate) in_table: Option<String>,
    /// Limit the output to this network
    #[arg(long, short)]
    pub(crate) network: Option<String>,
    /// Include only tables with this name
    #[arg(long, short)]
    pub(crate) table: Option<String>,
    /// Include only keys that start with this prefix
    #[arg(long, short)]
    pub(crate) prefix: Option<String>,
    /// Compare the prefix only with the keys as `table dump` prints them
    #[arg(long, requires = "prefix")]
    pub(crate) as_printed: bool,
    /// Include only rows owned by this host (name or ID prefix)
    #[arg(long, short, visible_alias = "host", value_name = "HOST")]
    pub(crate) owner: Option<String>,
    /// Include only tables with this lifetime
    #[arg(long, short, value_enum)]
    pub(crate) lifetime: Option<LifetimeArg>,
    /// Include rows owned by failed hosts
    #[arg(long)]
    pub(crate) failed: bool,
}

#[derive(Debug, ClapArgs)]
pub(crate) struct RowArgs {
    /// Network whose tables this host replicates (see `netdbctl scope`)
    pub(crate) network: String,
    /// Table name
    pub(crate) table: String,
    /// Row key
    pub(crate) key: String,
    /// Interpret the key and any value as hexadecimal, with or without 0x
    #[arg(long)]
    pub(crate) hex: bool,
    /// Interpret the key as `table dump` prints it, and fail if that is ambiguous
    #[arg(long, conflicts_with = "hex")]
    pub(crate) as_printed: bool,
}

impl RowArgs {
    /// Selects the tables that can contain the row.
    pub(crate) fn tables(&self, lifetime: Option<LifetimeArg>) -> RowQuery {
        RowQuery {
            network: Some(self.network.clone()),
            table: Some(self.table.clone()),
            lifetime: lifetime.map(Into::into),
            ..RowQuery::default()
        }
    }
}

#[derive(Debug, ClapArgs)]
pub(crate) struct WriteArgs {
    #[command(flatten)]
    pub(crate) place: RowArgs,
    /// Value to write, or `-` to read the value from standard input
    pub(crate) value: String,
    /// Lifetime of the table
    #[arg(long, value_enum, default_value = "cluster")]
    pub(crate) lifetime: LifetimeArg,
    #[command(flatten)]
    pub(crate) json: Json,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum LifetimeArg {
    /// Each row belongs to the host that wrote it, and disappears when that host fails or leaves
    Owner,
    /// Any attached host can write any row, and rows persist until they are deleted
    Cluster,
}

impl From<LifetimeArg> for Lifetime {
    fn from(lifetime: LifetimeArg) -> Self {
        match lifetime {
            LifetimeArg::Owner => Self::Owner,
            LifetimeArg::Cluster => Self::Cluster,
        }
    }
}

/// The format of a file with rows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum RowFormat {
    /// One `key<TAB>value` pair per line
    Tsv,
    /// CSV with a header that includes `key` and `value`, as printed by `table dump --csv`
    Csv,
    /// One JSON object per line, as printed by `table dump --jsonl`
    Jsonl,
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use crate::args::Args;

    #[test]
    fn table_load_requires_exactly_one_input_file() {
        let parse = |words: &[&str]| {
            let line = ["netdbctl", "table", "load", "blue", "t"].iter().chain(words);
            Args::try_parse_from(line).is_ok()
        };
        assert!(parse(&["-"]));
        assert!(parse(&["services.tsv", "--create"]));
        assert!(parse(&["--file", "x"]));
        assert!(!parse(&[]));
        assert!(!parse(&["-", "--file", "x"]));
        assert!(!parse(&["x", "y"]));
    }
}
