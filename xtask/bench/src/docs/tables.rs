//! Fills the templates in `tables.txt` with figures, and puts the tables into pages.
//!
//! A template begins with a line `## NAME`, and refers to a figure as `{BENCHMARK/FIGURE}`. In a page, its table stands between
//! `<!-- figures: NAME -->` and `<!-- figures end -->`.

use std::collections::BTreeMap;

use anyhow::{Context, Result};

use super::results::Figures;

const TEMPLATES: &str = include_str!("tables.txt");
const START: &str = "<!-- figures: ";
const END: &str = "<!-- figures end -->";

/// The figures of each benchmark, by its name.
pub(super) type AllFigures = BTreeMap<String, Figures>;

/// Returns the page with all of its tables regenerated.
pub(super) fn regenerate(page: &str, figures: &AllFigures) -> Result<String> {
    replace_between(page, (START, END), |old| {
        let name = old.split(' ').next().unwrap_or_default();
        let heading = format!("{name}\n");
        let template = TEMPLATES.split("## ").find_map(|part| part.strip_prefix(&heading));
        let template = template.with_context(|| format!("tables.txt has no table {name}"))?;
        let table = replace_between(template.trim(), ("{", "}"), |reference| {
            let (benchmark, figure) = reference.split_once('/').unwrap_or_default();
            let value = figures.get(benchmark).and_then(|figures| figures.get(figure));
            value.cloned().with_context(|| {
                format!(
                    "`{reference}` is not measured: run `cargo xtask bench docs --only {benchmark}`"
                )
            })
        })?;
        Ok(format!("{START}{name} -->\n\n{table}\n\n{END}"))
    })
}

/// Picks the `measured` values of a benchmark that the table templates refer to. Fails if one of them is
/// missing.
pub(super) fn select(benchmark: &str, measured: &Figures) -> Result<Figures> {
    let start = format!("{{{benchmark}/");
    let names = TEMPLATES.split(&start).skip(1).filter_map(|rest| rest.split('}').next());
    let entry = |name: &str| {
        let value = measured.get(name).with_context(|| format!("its output lacks `{name}`"))?;
        Ok((name.to_owned(), value.clone()))
    };
    names.map(entry).collect()
}

/// Replaces each delimited part of a text, the delimiters included.
fn replace_between(
    text: &str,
    (start, end): (&str, &str),
    replacement: impl Fn(&str) -> Result<String>,
) -> Result<String> {
    let mut parts = text.split(start);
    let mut result = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let (inner, after) = part.split_once(end).with_context(|| format!("`{end}` is missing"))?;
        result += &replacement(inner)?;
        result += after;
    }
    Ok(result)
}

#[cfg(test)]
mod tests {
    use super::{super::results::text, *};

    #[test]
    fn regenerating_a_benchmark_table_leaves_the_rest_of_the_page_unchanged() {
        let output = "no dashboard: 0.1 % here, 0.2 % there\ndashboard open: 0.7 %, 0.3 %\n";
        let measured = select("dashboard", &text(output).unwrap()).unwrap();
        let figures = AllFigures::from([("dashboard".to_owned(), measured)]);
        let page = format!("{{before}}\n{START}dashboard -->\nstale\n{END}\nafter\n");
        let new = regenerate(&page, &figures).unwrap();
        assert!(new.starts_with("{before}\n") && new.ends_with("\nafter\n"), "{new}");
        assert!(new.contains("| 0.1 % | 0.7 % |") && !new.contains("stale"), "{new}");
        assert!(regenerate(&page.replace(END, ""), &figures).is_err());
        assert!(regenerate(&page, &AllFigures::new()).is_err());
    }

    #[test]
    fn benchmark_output_that_lacks_a_documented_figure_is_rejected() {
        let error = select("dashboard", &text("no dashboard: 0.1 0.2").unwrap()).unwrap_err();
        assert_eq!(error.to_string(), "its output lacks `dashboard open#1`");
    }
}
