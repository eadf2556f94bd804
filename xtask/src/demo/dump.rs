//! The last demo stage that runs on the loopback interface. It prints the rows held by a node that has written none
//! itself.

use std::collections::BTreeMap;

use anyhow::{Context, Result};
use netnode_api::rows::RowQuery;

use super::stage::{READER, Stage};

/// The number of rows shown per table.
const SHOWN: usize = 4;

pub(crate) async fn from_a_reader(stage: &mut Stage) -> Result<()> {
    stage.report.begin("The tables of a host that wrote nothing");
    let reader = stage.node(READER)?;
    let id = reader.client().status().await?.node;
    let rows = reader.client().rows(&RowQuery::default()).await?.collect().await?;
    // Exclude the internal networks, in which every node writes rows about itself.
    let tables = rows.iter().filter(|row| !row.network.starts_with('_'));
    let own = tables.clone().filter(|row| row.dot.node == id).count();
    let (name, count) = (reader.name().to_owned(), tables.count());
    let words = ["table", "dump", "--network", "blue"];
    let dump = reader.netdbctl(&words).await?.succeeded()?.stdout;
    println!("   $ netdbctl {}    (on {name})", words.join(" "));
    show(&dump);
    let found = format!("{own} of {count}");
    let what = format!("rows stored on {name} that it wrote itself");
    stage.report.check(&what, own == 0 && count > 0, &found);
    let mut keys = stage.services.rows.keys();
    let all = keys.all(|key| dump.contains(&format!("services\towner\t{key}\t")));
    stage.report.check("every service is in the dump", all, &all.to_string());
    dump.lines().next().filter(|header| header.starts_with("NETWORK")).context("no header")?;
    Ok(())
}

/// Prints the first rows of each table. Without a terminal, the columns of a dump are separated by
/// tabs.
fn show(dump: &str) {
    let mut told: BTreeMap<&str, usize> = BTreeMap::new();
    for line in dump.lines() {
        let table = line.split('\t').nth(1).unwrap_or_default();
        let count = told.entry(table).or_default();
        *count += 1;
        if *count <= SHOWN {
            println!("   {}", line.replace('\t', "  "));
        } else if *count == SHOWN + 1 {
            println!("   ...");
        }
    }
    println!("   {} lines in all", dump.lines().count());
}
