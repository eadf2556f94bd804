//! One HTML page with plots of the results: it loads nothing from elsewhere, and has a light and a dark
//! theme.

pub mod spread;
pub mod timeline;

use crate::plot::{Plot, WIDTH, escape};

/// A section of the page: a plot and its data table.
#[derive(Clone, Debug)]
pub struct Section {
    /// The name, unique on the page.
    pub id: &'static str,
    /// The heading: the question that the plot answers.
    pub title: String,
    /// A description of the plot, also for screen readers.
    pub description: String,
    /// The plot.
    pub plot: Plot,
    /// The names of the columns.
    pub head: &'static [&'static str],
    /// The rows of the data table.
    pub rows: Vec<Vec<String>>,
}

/// The colours of the light theme, followed by the colours of the dark theme.
const COLOURS: &str = include_str!("page/colours.css");
const STYLE: &str = include_str!("page/style.css");
/// The CSS for plots, both inline and in standalone SVG files.
const PLOT_STYLE: &str = include_str!("page/picture.css");

/// Renders the HTML page; `about` describes the source of the measurements.
pub fn html(title: &str, about: &str, sections: &[Section]) -> String {
    let (title, about) = (escape(title), escape(about));
    let sections: String = sections.iter().map(Section::html).collect();
    format!(
        "<!doctype html>\n<html lang=\"en\">\n<head>\n<meta charset=\"utf-8\">\n\
         <meta name=\"viewport\" content=\"width=device-width, initial-scale=1\">\n\
         <meta name=\"color-scheme\" content=\"light dark\">\n<title>{title}</title>\n\
         <style>\n{COLOURS}{STYLE}{PLOT_STYLE}</style>\n</head>\n<body>\n<main>\n<h1>{title}</h1>\n\
         <p>{about}</p>\n{sections}</main>\n</body>\n</html>\n"
    )
}

impl Section {
    /// Renders the plot as a standalone SVG file in the light theme. CSS variables are expanded, because some
    /// viewers don't support them.
    pub fn svg_file(&self) -> String {
        let light = COLOURS.split('}').next().unwrap_or_default();
        let colours = light.split(['{', ';']).filter_map(|one| one.trim().split_once(": "));
        let style = colours.fold(
            format!("svg {{ background: var(--back); }}\n{PLOT_STYLE}"),
            |style, (name, value)| style.replace(&format!("var({name})"), value),
        );
        self.svg(&format!("\n<style>\n{style}</style>"))
    }

    fn svg(&self, style: &str) -> String {
        let (id, title, description) = (self.id, escape(&self.title), escape(&self.description));
        format!(
            "<svg viewBox=\"0 0 {WIDTH} {}\" role=\"img\" aria-labelledby=\"{id}-t {id}-d\" \
             xmlns=\"http://www.w3.org/2000/svg\">{style}\n<title id=\"{id}-t\">{title}</title>\n\
             <desc id=\"{id}-d\">{description}</desc>\n{}</svg>\n",
            self.plot.height(),
            self.plot.elements,
        )
    }

    fn html(&self) -> String {
        let (title, description) = (escape(&self.title), escape(&self.description));
        let table = if self.rows.is_empty() { String::new() } else { self.table() };
        // A wide plot scrolls independently of the page, also by keyboard.
        format!(
            "<section>\n<h2>{title}</h2>\n<p>{description}</p>\n\
             <figure tabindex=\"0\" role=\"group\" aria-label=\"{title}\">\n{}</figure>\n\
             {table}</section>\n",
            self.svg("")
        )
    }

    fn table(&self) -> String {
        let head = self.head.iter().map(|name| format!("<th scope=\"col\">{name}</th>"));
        let cell = |(column, text): (usize, &String)| match column {
            0 => format!("<th scope=\"row\">{}</th>", escape(text)),
            _ => format!("<td>{}</td>", escape(text)),
        };
        let rows = self.rows.iter().map(|row| row.iter().enumerate().map(cell).collect::<String>());
        format!(
            "<details>\n<summary>Its numbers</summary>\n<table>\n<thead><tr>{}</tr>\n</thead>\n\
             <tbody>\n<tr>{}</tr>\n</tbody>\n</table>\n</details>\n",
            head.collect::<String>(),
            rows.collect::<Vec<_>>().join("</tr>\n<tr>"),
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn section(rows: Vec<Vec<String>>) -> Section {
        let (title, description) = ("a & <script>".into(), "it <script>".into());
        Section { id: "a", title, description, plot: Plot::new(), head: &["name", "p50"], rows }
    }

    #[test]
    fn a_page_escapes_text_and_loads_no_external_resources() {
        let page = html("<script>", "<script>", &[section(vec![vec!["<x>".into(), "1".into()]])]);
        assert!(page.contains("<tr><th scope=\"row\">&lt;x&gt;</th><td>1</td></tr>"), "{page}");
        for from_elsewhere in ["<script", "<link", "href=", "url(", "@import", "src="] {
            assert!(!page.contains(from_elsewhere), "{from_elsewhere}");
        }
        assert!(page.contains("prefers-color-scheme: dark"));
        assert!(!section(Vec::new()).html().contains("<table"));
    }

    #[test]
    fn a_standalone_svg_uses_no_css_variables() {
        let svg = section(Vec::new()).svg_file();
        assert!(svg.contains("svg { background: #fff; }") && !svg.contains("var("), "{svg}");
    }
}
