//! `netdbctl table`: rows of tables.

use std::path::PathBuf;

use clap::{Args as ClapArgs, Subcommand, ValueEnum};
use netnode_api::rows::Lifetime;

use super::{Format, Json};
use crate::help;

#[derive(Debug, Subcommand)]
pub(crate) enum Table {
    /// The tables that have rows, summed up
    #[command(after_help = help::TABLE_LS)]
    Ls {
        /// Only this network
        network: Option<String>,
        #[command(flatten)]
        format: Format,
    },
    /// Rows with all details
    #[command(after_help = help::DUMP)]
    Dump {
        #[command(flatten)]
        select: Select,
        #[command(flatten)]
        format: Format,
        /// As CSV, safe to open in a spreadsheet
        #[arg(long, conflicts_with_all = ["json", "jsonl", "wide", "raw"])]
        csv: bool,
        /// Values as they are stored, never field by field
        #[arg(long)]
        raw: bool,
    },
    /// Rows, then every change to them
    #[command(after_help = help::WATCH)]
    Watch {
        #[command(flatten)]
        select: Select,
        /// As one JSON object per line
        #[arg(long)]
        jsonl: bool,
        /// Values as they are stored, never field by field
        #[arg(long)]
        raw: bool,
        /// Only what changes from now on
        #[arg(long)]
        changes: bool,
        /// End after so many events
        #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
        count: Option<u64>,
    },
    /// The row of a key; with the lifetime `owner` there may be one for each node
    #[command(after_help = help::GET)]
    Get {
        #[command(flatten)]
        place: RowArgs,
        /// Only tables of this lifetime
        #[arg(long, value_enum)]
        lifetime: Option<LifetimeArg>,
        #[command(flatten)]
        format: Format,
        /// The value's bytes and nothing else; there must be one row
        #[arg(long, conflicts_with_all = ["json", "jsonl", "wide"])]
        value: bool,
    },
    /// Write a row; fails if it exists
    #[command(after_help = help::WRITE)]
    Create(WriteArgs),
    /// Write a row; fails if it doesn't exist
    #[command(after_help = help::WRITE)]
    Update(WriteArgs),
    /// Write a row, new or not
    #[command(after_help = help::WRITE)]
    Upsert(WriteArgs),
    /// Delete a row
    #[command(after_help = help::DELETE)]
    Delete {
        #[command(flatten)]
        place: RowArgs,
        /// The table's lifetime
        #[arg(long, value_enum, default_value = "cluster")]
        lifetime: LifetimeArg,
        #[command(flatten)]
        json: Json,
    },
    /// Write many rows from a file
    #[command(after_help = help::LOAD)]
    Load {
        /// An attached network
        network: String,
        /// The table
        table: String,
        /// The file to read, or `-` for standard input
        #[arg(value_name = "FILE", conflicts_with = "file")]
        input: Option<PathBuf>,
        /// The same
        #[arg(long, value_name = "PATH", required_unless_present = "input")]
        file: Option<PathBuf>,
        /// The file's format
        #[arg(long, value_enum, default_value = "tsv")]
        from: RowFormat,
        /// The table's lifetime: `cluster` unless given
        #[arg(long, value_enum)]
        lifetime: Option<LifetimeArg>,
        /// Fail for rows that exist, instead of overwriting them
        #[arg(long)]
        create: bool,
        /// Go on after a bad row; without it, loading stops there, and a few rows after it may be written
        #[arg(long)]
        keep_going: bool,
        #[command(flatten)]
        json: Json,
    },
}

#[derive(Debug, ClapArgs)]
pub(crate) struct Select {
    /// Only this network
    #[arg(long, short)]
    pub(crate) network: Option<String>,
    /// Only tables of this name
    #[arg(long, short)]
    pub(crate) table: Option<String>,
    /// Only keys that start so
    #[arg(long, short)]
    pub(crate) prefix: Option<String>,
    /// Only rows of this node: a name, or the start of an id
    #[arg(long, short)]
    pub(crate) owner: Option<String>,
    /// Only tables of this lifetime
    #[arg(long, short, value_enum)]
    pub(crate) lifetime: Option<LifetimeArg>,
    /// Also the rows of failed nodes
    #[arg(long)]
    pub(crate) failed: bool,
}

#[derive(Debug, ClapArgs)]
pub(crate) struct RowArgs {
    /// An attached network
    pub(crate) network: String,
    /// The table
    pub(crate) table: String,
    /// The key
    pub(crate) key: String,
    /// The key (and the value) is in hexadecimal
    #[arg(long)]
    pub(crate) hex: bool,
}

#[derive(Debug, ClapArgs)]
pub(crate) struct WriteArgs {
    #[command(flatten)]
    pub(crate) place: RowArgs,
    /// The value, or `-` to read it from standard input
    pub(crate) value: String,
    /// The table's lifetime
    #[arg(long, value_enum, default_value = "cluster")]
    pub(crate) lifetime: LifetimeArg,
    #[command(flatten)]
    pub(crate) json: Json,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum LifetimeArg {
    /// A row belongs to the node that wrote it and leaves the view with it
    Owner,
    /// Any attached node may write any row; rows live until they are deleted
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
    /// Lines `key<TAB>value`
    Tsv,
    /// With a heading that names the columns `key` and `value`, as `table dump --csv` has it
    Csv,
    /// An object per line, as `table dump --jsonl` has it
    Jsonl,
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use crate::args::Args;

    #[test]
    fn a_load_needs_one_source() {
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
