//! The table that compares the servers; each figure is the median of its rounds.

use std::fmt::Write as _;

use anyhow::Result;
use serde_json::json;
use xtask::figures::{
    Unit, percentile, verdict, {self},
};

use super::{Row, changes::ChangeTimes, load::Measured, servers::OURS};

/// The maximum allowed ratio of netnode's CPU time per query to that of the best other DNS server.
const AIM: f64 = 1.0;

pub(super) fn table(rows: &[Row]) -> String {
    let cells = |row: &Row| {
        [
            row.name.to_owned(),
            Unit::Microseconds.show(row.median(|one| one.cpu_us)),
            format!("{:.0}", row.median(|one| one.queries_per_second)),
            row.lost().to_string(),
            Unit::Microseconds.show(row.median(|one| one.p99_us)),
            format!("{:.1} MiB", row.median(|one| one.resident_mib)),
        ]
    };
    let head = ["server", ">CPU/query", ">queries/s", ">lost", ">p99", ">RSS"];
    let mut text = figures::table(head, rows.iter().map(cells));
    if let Some(ratio) = ratio(rows) {
        let verdict = verdict(ratio <= AIM);
        let _ = write!(
            text,
            "CPU per query, of the better of the others: {ratio:.2} (aim {AIM:.1} {verdict})"
        );
    }
    text
}

pub(super) fn json(rows: &[Row], told: Option<&ChangeTimes>) -> Result<String> {
    let servers: Vec<_> =
        rows.iter().map(|row| json!({ "server": row.name, "rounds": row.rounds })).collect();
    Ok(serde_json::to_string_pretty(&json!({
        "servers": servers, "cpu_ratio": ratio(rows), "aim": AIM, "held": is_held(rows),
        "changes": told.map(|told| json!({ "lines": told.lines, "held": told.held })),
    }))?)
}

/// Whether netnode's DNS server meets its target: it uses no more CPU time per query than the best other server, and
/// has lost no query.
pub(super) fn is_held(rows: &[Row]) -> bool {
    let lost = rows.iter().find(|row| row.name == OURS).map_or(0, Row::lost);
    lost == 0 && ratio(rows).is_some_and(|ratio| ratio <= AIM)
}

fn ratio(rows: &[Row]) -> Option<f64> {
    let cpu = |row: &Row| row.median(|one| one.cpu_us);
    let ours = rows.iter().find(|row| row.name == OURS).map(cpu)?;
    let others = rows.iter().filter(|row| row.name != OURS).map(cpu);
    Some(ours / others.min_by(f64::total_cmp)?)
}

impl Row {
    fn median(&self, of: impl Fn(&Measured) -> f64) -> f64 {
        percentile(&self.rounds.iter().map(of).collect::<Vec<_>>(), 50).unwrap_or(f64::NAN)
    }

    /// The lost queries of all rounds.
    fn lost(&self) -> u64 {
        self.rounds.iter().map(|one| one.lost).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn row(name: &'static str, cpu_us: [f64; 3], lost: u64) -> Row {
        let one = |cpu_us| Measured {
            cpu_us,
            queries_per_second: 1e5,
            lost,
            p99_us: 80.0,
            resident_mib: 5.0,
        };
        Row { name, rounds: cpu_us.map(one).to_vec() }
    }

    #[test]
    fn a_missed_dns_performance_target_is_marked_in_the_results_table() {
        let others = || [row("unbound", [4.0; 3], 9), row("dnsmasq", [5.0, 2.0, 5.0], 0)];
        let rows = |ours| [ours].into_iter().chain(others()).collect::<Vec<_>>();
        let good = rows(row(OURS, [9.0, 3.0, 2.0], 0));
        assert!(is_held(&good));
        assert!(table(&good).ends_with("0.75 (aim 1.0 held)"), "{}", table(&good));
        let slow = rows(row(OURS, [5.0; 3], 0));
        assert!(!is_held(&slow));
        assert!(table(&slow).ends_with("1.25 (aim 1.0 MISSED)"));
        assert!(!is_held(&rows(row(OURS, [3.0; 3], 1))), "what is lost is missed too");
    }
}
