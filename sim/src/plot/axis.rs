//! An axis: its ticks, and the position of values on it.

/// An axis that runs from its first tick to its last.
#[derive(Clone, Debug, PartialEq)]
pub struct Axis {
    /// The label, with the unit.
    pub(super) label: &'static str,
    pub(super) ticks: Vec<f64>,
    is_logarithmic: bool,
}

/// The maximum number of steps between the ticks of a linear axis.
const STEPS: u8 = 6;
/// A factor that shrinks the largest value slightly, so that a floating-point rounding error doesn't add an extra tick
/// to the axis.
const ALMOST_ONE: f64 = 1.0 - 1e-9;

impl Axis {
    /// An axis from zero that includes these values.
    pub fn from_zero(label: &'static str, values: impl IntoIterator<Item = f64>) -> Self {
        let largest = range(values).map_or(1.0, |(_, largest)| largest) * ALMOST_ONE;
        let step = round_numbers().find(|step| step * f64::from(STEPS) >= largest);
        let step = step.unwrap_or(largest);
        let ticks = (0..=STEPS).map(|n| step * f64::from(n)).filter(|tick| tick - step < largest);
        Self { label, ticks: ticks.collect(), is_logarithmic: false }
    }

    /// A logarithmic axis with a tick below and one above these values. Zero and negative values are
    /// drawn at its beginning.
    pub fn logarithmic(label: &'static str, values: impl IntoIterator<Item = f64>) -> Self {
        let (smallest, largest) = range(values).unwrap_or((1.0, 10.0));
        let from = round_numbers().rfind(|tick| *tick <= smallest * ALMOST_ONE).unwrap_or(0.0);
        let to = round_numbers().find(|tick| *tick * ALMOST_ONE >= largest).unwrap_or(f64::MAX);
        let ticks = round_numbers().filter(|tick| (from..=to).contains(tick));
        Self { label, ticks: ticks.collect(), is_logarithmic: true }
    }

    /// The position of a value: 0 at the beginning, 1 at the end, never outside.
    pub(super) fn position(&self, value: f64) -> f64 {
        let [from, .., to] = self.ticks[..] else { return 0.0 };
        let position = if self.is_logarithmic { (value / from).log(to / from) } else { value / to };
        if position.is_nan() { 0.0 } else { position.clamp(0.0, 1.0) }
    }
}

/// The smallest and the largest of the positive values.
fn range(values: impl IntoIterator<Item = f64>) -> Option<(f64, f64)> {
    let positive = values.into_iter().filter(|value| value.is_finite() && *value > 0.0);
    positive.map(|value| (value, value)).reduce(|a, b| (a.0.min(b.0), a.1.max(b.1)))
}

/// Returns the candidate tick values in ascending order: 1, 2 and 5 times each power of ten in the range that a run can
/// measure.
fn round_numbers() -> impl DoubleEndedIterator<Item = f64> {
    (-6..=15).flat_map(|power| [1.0, 2.0, 5.0].map(|digit| digit * 10.0_f64.powf(power.into())))
}

/// Formats a value with as few digits as possible.
pub(super) fn format_compact(value: f64) -> String {
    if value >= 10_000.0 && value % 1_000.0 == 0.0 {
        return format!("{}k", value / 1_000.0);
    }
    format!("{value:.3}").trim_end_matches('0').trim_end_matches('.').to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ticks_are_round_numbers() {
        let ticks =
            |axis: Axis| axis.ticks.into_iter().map(format_compact).collect::<Vec<_>>().join(" ");
        assert_eq!(ticks(Axis::from_zero("ms", [3.6])), "0 1 2 3 4");
        assert_eq!(ticks(Axis::from_zero("%", [100.0])), "0 20 40 60 80 100");
        assert_eq!(ticks(Axis::from_zero("s", [0.03])), "0 0.005 0.01 0.015 0.02 0.025 0.03");
        assert_eq!(ticks(Axis::from_zero("B", [120_000.0])), "0 20k 40k 60k 80k 100k 120k");
        assert_eq!(ticks(Axis::logarithmic("ms", [3.0, 90.0])), "2 5 10 20 50 100");
        assert!((Axis::logarithmic("ms", [3.0, 90.0]).position(14.142) - 0.5).abs() < 1e-3);
    }

    #[test]
    fn degenerate_values_still_produce_a_valid_axis() {
        for values in [vec![], vec![0.0, -3.0, f64::NAN], vec![10.0], vec![1e-30, 1e30]] {
            for axis in [Axis::from_zero("x", values.clone()), Axis::logarithmic("x", values)] {
                assert!((2..100).contains(&axis.ticks.len()), "{axis:?}");
                for value in [-1.0, 0.0, 1e-9, 10.0, 1e12, f64::INFINITY, f64::NAN] {
                    assert!((0.0..=1.0).contains(&axis.position(value)), "{axis:?} {value}");
                }
            }
        }
    }
}
