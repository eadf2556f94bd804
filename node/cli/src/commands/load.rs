//! `table load` streams rows from a file to the daemon in a single request.

mod lines;

use std::{
    fs::File,
    io::{BufRead, BufReader},
    path::Path,
};

use netnode_api::{
    client::{Client, ClientError},
    rows::{Load, Loaded, MAX_REFUSALS},
};

use super::print_json;
use crate::{Io, args::table::RowFormat, failure::Failure, text};
pub(super) use lines::DumpedRow;
use lines::{Line, Lines};

/// The source and format of the rows.
pub(super) struct Input<'a> {
    /// The input file; `None` for standard input.
    pub(super) file: Option<&'a Path>,
    pub(super) from: RowFormat,
    /// Whether `--lifetime` was given. It overrides the table lifetime (`owner` or `cluster`) recorded in a dump file.
    pub(super) has_explicit_lifetime: bool,
}

pub(super) async fn load(
    client: &Client,
    io: &mut Io<'_>,
    load: Load,
    Input { file, from, has_explicit_lifetime }: Input<'_>,
    json: bool,
) -> Result<(), Failure> {
    let mut opened;
    let (input, source): (&mut dyn BufRead, String) = match file {
        Some(path) => {
            let failed =
                |error| Failure::Failed(format!("failed to open {}: {error}", path.display()));
            opened = BufReader::new(File::open(path).map_err(failed)?);
            (&mut opened, format!("{}: ", path.display()))
        }
        None => (io.input, String::new()),
    };
    let mut sink = client.load(&load);
    let assumed = (!has_explicit_lifetime).then_some(load.lifetime);
    let (mut lines, mut bad) = (Lines::new(input, source, from, assumed), 0);
    let stopped = loop {
        let wanted = match lines.next() {
            Ok(Some(Line::Row(row))) => sink.send(&row).await?,
            // Send blank lines too, so that the daemon's line numbers match the file.
            Ok(Some(Line::Blank)) => sink.send_blank().await,
            Ok(Some(Line::Bad(what))) if load.keep_going => {
                bad += 1;
                if bad <= MAX_REFUSALS {
                    writeln!(io.err, "netdbctl: {}", text::escaped(&what))?;
                }
                sink.send_blank().await
            }
            Ok(Some(Line::Bad(what))) => break Some(Failure::Failed(what)),
            Ok(None) => break None,
            Err(failure) => break Some(failure),
        };
        if !wanted {
            break None;
        }
    };
    let (keyless, extra_cells) = (lines.keyless, lines.extra_cells);
    drop(lines);
    let loaded = sink.finish().await?;
    if json {
        print_json(io, &loaded)?;
    } else {
        print_summary(io, &load, &loaded)?;
    }
    if let Some(first) = keyless.first_line {
        let skipped = text::counted(keyless.count, "line");
        writeln!(io.err, "netdbctl: skipped {skipped} without a key (first at line {first})")?;
    }
    if let Some(first) = extra_cells.first_line {
        writeln!(
            io.err,
            "netdbctl: ignored cells beyond the last column in {} (first at line {first}); if a value \
             contains the separator, enclose the value in quotes and load the file again",
            text::counted(extra_cells.count, "row")
        )?;
    }
    let refused = loaded.refused + bad as u64;
    match (stopped, loaded.unsaved) {
        (Some(failure), _) => Err(failure),
        (None, _) if refused > 0 => {
            Err(Failure::Failed(format!("failed to load {}", text::counted(refused, "row"))))
        }
        (None, Some(unsaved)) => Err(ClientError::Refused(unsaved.error).into()),
        (None, None) => Ok(()),
    }
}

fn print_summary(io: &mut Io<'_>, load: &Load, loaded: &Loaded) -> Result<(), Failure> {
    let Load { network, table, .. } = load;
    writeln!(io.out, "{} rows written to table {table} of network {network}", loaded.written)?;
    if let Some(unsaved) = &loaded.unsaved {
        writeln!(
            io.err,
            "netdbctl: {} of these rows could not be saved to disk yet",
            unsaved.rows
        )?;
    }
    for refusal in &loaded.refusals {
        let message = text::escaped(&refusal.error.message);
        writeln!(io.err, "netdbctl: line {}: {message}", refusal.line)?;
    }
    Ok(())
}
