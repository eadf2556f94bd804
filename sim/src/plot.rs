//! Plots as SVG: a legend, a frame with a horizontal axis, and shapes in it.
//!
//! Colours come from the page's CSS classes, so one plot fits the light and the dark theme. Lines and
//! marks differ in more than their colour.

mod axis;

use std::fmt::Write as _;

pub use self::axis::Axis;
use self::axis::format_compact;

/// A position in a picture, or a pair of values.
pub type Point = (f64, f64);

/// The points of a line from left to right, and its name in the legend.
pub type Series = (String, Vec<Point>);

/// How the points of a series are joined.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Style {
    /// A step line, which stays horizontal until the next point.
    Steps,
    /// Straight segments, with a dot at each point.
    Dots,
}

/// The width of every plot.
pub(crate) const WIDTH: f64 = 760.0;
const LEFT: f64 = 62.0;
const RIGHT: f64 = WIDTH - 16.0;
/// Room above the legend, for the label of the vertical axis.
const TOP_MARGIN: f64 = 22.0;
/// Room below the frame, for the horizontal axis.
const BOTTOM_MARGIN: f64 = 44.0;
/// The height of the frame of a chart.
const CHART_HEIGHT: f64 = 274.0;
/// The height of a row of the legend.
const LEGEND_ROW_HEIGHT: f64 = 20.0;
/// The approximate width of a letter.
const CHAR_WIDTH: f64 = 7.2;
/// The width of a symbol in the legend.
pub(crate) const SYMBOL_WIDTH: f64 = 22.0;
/// The CSS classes of lines.
const LINE_CLASSES: [&str; 6] = ["s0", "s1", "s2", "s3", "s4", "s5"];

/// A plot. Draw its legend first, then its frame, then the shapes.
#[derive(Clone, Debug)]
pub struct Plot {
    /// The SVG elements.
    pub(crate) elements: String,
    /// The upper edge of the frame.
    pub(crate) top: f64,
    /// The lower edge of the frame.
    bottom: f64,
    /// Where the next entry of the legend begins.
    legend_left: f64,
}

impl Plot {
    /// Draws a line chart with a legend.
    pub fn chart(x: &Axis, y: &Axis, style: Style, series: &[Series]) -> Self {
        let mut plot = Self::new();
        let series = series.iter().zip(LINE_CLASSES.into_iter().cycle());
        for ((name, _), class) in series.clone() {
            plot.legend(name, |plot, (x, y)| plot.path(class, &[(x, y), (x + SYMBOL_WIDTH, y)]));
        }
        let bottom = plot.top + CHART_HEIGHT;
        let y_of = |value| bottom - CHART_HEIGHT * y.position(value);
        for &tick in &y.ticks {
            plot.line("grid", (LEFT, y_of(tick)), (RIGHT, y_of(tick)));
            plot.row_label(y_of(tick), &format_compact(tick));
        }
        plot.frame(x, CHART_HEIGHT);
        plot.text("label", (LEFT - 8.0, TOP_MARGIN - 8.0), "start", y.label);
        for ((name, values), class) in series.clone() {
            let points: Vec<Point> = values.iter().map(|at| (x_of(x, at.0), y_of(at.1))).collect();
            if style == Style::Steps {
                plot.path(class, &steps(&points));
                continue;
            }
            plot.path(class, &points);
            for (point, (x, y)) in points.iter().zip(values) {
                plot.dot(
                    class,
                    *point,
                    4.0,
                    &format!("{name}: {} at {}", format_compact(*y), format_compact(*x)),
                );
            }
        }
        if series.clone().all(|((_, values), _)| values.is_empty()) {
            let middle = (WIDTH / 2.0, bottom - CHART_HEIGHT / 2.0);
            plot.text("label", middle, "middle", "nothing was measured");
        }
        plot
    }

    pub(crate) fn new() -> Self {
        Self {
            elements: String::new(),
            top: TOP_MARGIN + LEGEND_ROW_HEIGHT,
            bottom: 0.0,
            legend_left: LEFT,
        }
    }

    pub(crate) fn height(&self) -> f64 {
        self.bottom + BOTTOM_MARGIN
    }

    /// Adds an entry to the legend; `sample` draws its symbol to the right of a point.
    pub(crate) fn legend(&mut self, name: &str, sample: impl FnOnce(&mut Self, Point)) {
        let width = SYMBOL_WIDTH + 24.0 + CHAR_WIDTH * float(name.chars().count() as u64);
        if self.legend_left > LEFT && self.legend_left + width > RIGHT {
            (self.legend_left, self.top) = (LEFT, self.top + LEGEND_ROW_HEIGHT);
        }
        let (x, y) = (self.legend_left, self.top - LEGEND_ROW_HEIGHT / 2.0);
        sample(self, (x, y));
        self.text("label", (x + SYMBOL_WIDTH + 8.0, y + 4.0), "start", name);
        self.legend_left += width;
    }

    /// Draws a frame of this height below the legend, with its horizontal axis.
    pub(crate) fn frame(&mut self, axis: &Axis, height: f64) {
        let (top, bottom) = (self.top, self.top + height);
        self.bottom = bottom;
        for &tick in &axis.ticks {
            let x = x_of(axis, tick);
            self.line("grid", (x, top), (x, bottom));
            self.text("tick", (x, bottom + 18.0), "middle", &format_compact(tick));
        }
        self.line("axis", (LEFT, bottom), (RIGHT, bottom));
        self.line("axis", (LEFT, top), (LEFT, bottom));
        self.text("label", (RIGHT, bottom + 36.0), "end", axis.label);
    }

    /// Writes a label to the left of the frame.
    pub(crate) fn row_label(&mut self, y: f64, text: &str) {
        self.text("tick", (LEFT - 8.0, y + 4.0), "end", text);
    }

    pub(crate) fn rect(&mut self, class: &str, (x, y): Point, size: Point, tooltip: &str) {
        let numbers = [("x", x), ("y", y), ("width", size.0), ("height", size.1)];
        self.shape("rect", class, &numbers, tooltip);
    }

    pub(crate) fn dot(&mut self, class: &str, (x, y): Point, radius: f64, tooltip: &str) {
        self.shape("circle", class, &[("cx", x), ("cy", y), ("r", radius)], tooltip);
    }

    fn line(&mut self, class: &str, (x1, y1): Point, (x2, y2): Point) {
        self.shape("line", class, &[("x1", x1), ("y1", y1), ("x2", x2), ("y2", y2)], "");
    }

    fn shape(&mut self, tag: &str, class: &str, numbers: &[(&str, f64)], tooltip: &str) {
        let _ = write!(self.elements, r#"<{tag} class="{class}""#);
        for (name, number) in numbers {
            let _ = write!(self.elements, r#" {name}="{}""#, px(*number));
        }
        let _ = match tooltip {
            "" => writeln!(self.elements, "/>"),
            _ => writeln!(self.elements, "><title>{}</title></{tag}>", escape(tooltip)),
        };
    }

    fn path(&mut self, class: &str, points: &[Point]) {
        let points =
            points.iter().map(|(x, y)| format!("{} {}", px(*x), px(*y))).collect::<Vec<_>>();
        if !points.is_empty() {
            let _ = writeln!(self.elements, r#"<path class="{class}" d="M{}"/>"#, points.join("L"));
        }
    }

    fn text(&mut self, class: &str, (x, y): Point, anchor: &str, text: &str) {
        let (x, y, text) = (px(x), px(y), escape(text));
        let _ = writeln!(
            self.elements,
            r#"<text class="{class}" x="{x}" y="{y}" text-anchor="{anchor}">{text}</text>"#
        );
    }
}

/// The horizontal position of a value.
pub(crate) fn x_of(axis: &Axis, value: f64) -> f64 {
    LEFT + (RIGHT - LEFT) * axis.position(value)
}

/// Adds corners between points, so that a line stays level until the next point.
fn steps(points: &[Point]) -> Vec<Point> {
    let corners = points.array_windows().flat_map(|[from, to]| [(to.0, from.1), *to]);
    points.first().copied().into_iter().chain(corners).collect()
}

/// Computes the cumulative distribution of durations, as (milliseconds, percent) points.
pub fn distribution(times_us: &[u64]) -> Vec<Point> {
    let mut sorted = times_us.to_vec();
    sorted.sort_unstable();
    let all = float(sorted.len() as u64);
    let from_zero = sorted.first().into_iter().chain(&sorted).zip(0..);
    from_zero.map(|(us, count)| (float(*us) / 1_000.0, float(count) / all * 100.0)).collect()
}

/// Converts an integer for plotting, where lost precision does not matter.
#[expect(clippy::cast_precision_loss, reason = "positions in a picture")]
pub fn float(number: u64) -> f64 {
    number as f64
}

/// Formats a coordinate to a tenth of a pixel; more digits would only enlarge the page.
fn px(value: f64) -> String {
    format!("{value:.1}").trim_end_matches(".0").to_owned()
}

/// Escapes text for use between tags and in attributes, in SVG and HTML.
pub(crate) fn escape(text: &str) -> String {
    let entities = [('&', "&amp;"), ('<', "&lt;"), ('>', "&gt;"), ('"', "&quot;"), ('\'', "&#39;")];
    // XML can't represent these characters.
    let text = text.replace(|c: char| c.is_control() && !matches!(c, '\n' | '\t'), "\u{fffd}");
    entities.iter().fold(text, |text, (c, entity)| text.replace(*c, entity))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn chart(style: Style, series: &[Series]) -> Plot {
        Plot::chart(&Axis::from_zero("ms", [3.0]), &Axis::from_zero("%", [100.0]), style, series)
    }

    #[test]
    fn a_cumulative_distribution_curve_ends_at_the_top_right_corner_of_its_chart() {
        let svg = chart(Style::Steps, &[("a".into(), distribution(&[3_000, 0]))]).elements;
        assert!(svg.contains(r#"d="M62 316L62 316L62 179L744 179L744 42""#), "{svg}");
        assert!(!svg.contains("nothing was measured"));
    }

    #[test]
    fn a_chart_without_data_shows_a_notice_and_a_long_legend_wraps_onto_more_rows() {
        let plot = chart(Style::Steps, &vec![("a rather long name of a series".into(), vec![]); 5]);
        assert!(plot.elements.contains("nothing was measured") && !plot.elements.contains("\"M\""));
        assert_eq!(px(plot.top), px(TOP_MARGIN + 3.0 * LEGEND_ROW_HEIGHT));
    }

    #[test]
    fn names_and_tooltips_are_escaped() {
        let svg = chart(Style::Dots, &[("<b>'&\"\u{1b}".into(), vec![(1.0, 1.0)])]).elements;
        assert_eq!(svg.matches("&lt;b&gt;&#39;&amp;&quot;\u{fffd}").count(), 2, "{svg}");
    }
}
