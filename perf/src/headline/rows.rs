//! The results of the headline cases: one figure per row, with its value for each build and round.

use crate::report::limits::MODEL_ERROR;
use crate::report::plot;
use crate::results::pairs::median;
use crate::table::{Table, grouped, short};

const LEGEND: &str = "\
Medians over the rounds, with their range. gain: how many times better than the baseline in the same round.\n\
η: throughput divided by the limit of the measured path. MODEL ERROR: η is above 1, so the limit is wrong.\n";

/// Which direction is better for a figure. The bounds appear only in the JSON, whose fields are stable.
#[derive(Clone, Copy, Debug, PartialEq, serde::Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Goal {
    Higher,
    Lower,
    AtLeast(f64),
    AtMost(f64),
    /// At least this many times the baseline's value.
    TimesHigher(f64),
    /// At most the baseline's value divided by this.
    TimesLower(f64),
    /// An η, with its least value.
    Efficiency(Option<f64>),
}

#[derive(Debug, serde::Serialize)]
struct Row {
    figure: String,
    goal: Goal,
    /// The values by round: first of the measured build, then of the baseline if there is one.
    builds: Vec<Vec<f64>>,
}

/// The figures of one case.
#[derive(Debug, serde::Serialize)]
pub(super) struct CaseRows {
    case: String,
    /// The size and the place of the data.
    data: String,
    rows: Vec<Row>,
    notes: Vec<String>,
}

/// The results of all cases. JSON field names are a stable format.
#[derive(Debug, Default, serde::Serialize)]
pub(super) struct Rows {
    cases: Vec<CaseRows>,
}

impl CaseRows {
    /// Adds a row with the figure `of` each build's results.
    pub(super) fn add<T>(&mut self, figure: &str, goal: Goal, builds: &[Vec<T>], of: impl Fn(&T) -> f64) {
        let builds = builds.iter().map(|rounds| rounds.iter().map(&of).collect()).collect();
        self.rows.push(Row { figure: figure.to_owned(), goal, builds });
    }

    pub(super) fn note(&mut self, note: String) {
        self.notes.push(note);
    }
}

impl Rows {
    /// Adds a case without rows.
    pub(super) fn case(&mut self, case: &str, data: &str) -> &mut CaseRows {
        eprintln!("measured: {case}; {data}");
        let at = self.cases.len();
        self.cases.push(CaseRows { case: case.to_owned(), data: data.to_owned(), rows: Vec::new(), notes: Vec::new() });
        &mut self.cases[at]
    }

    pub(super) fn render(&self) -> String {
        let render = |case: &CaseRows| {
            let table = Table::from_rows(1, case.rows.iter().map(Row::cells)).text_last().render();
            let notes: String = case.notes.iter().flat_map(|note| ["Note: ", note, ".\n"]).collect();
            format!("{}: {}\n{table}{notes}\n", case.case, case.data)
        };
        self.cases.iter().map(render).chain([LEGEND.to_owned()]).collect()
    }

    /// Returns an SVG file with the median gain of each figure whose target is a gain. It is empty without a baseline.
    pub(super) fn plot(&self) -> String {
        let mut bars = Vec::new();
        for CaseRows { case, data, rows, .. } in &self.cases {
            let size = data.split(", ").next().unwrap_or(data);
            let has_gain =
                |row: &&Row| matches!(row.goal, Goal::TimesHigher(_) | Goal::TimesLower(_)) && !row.gains().is_empty();
            bars.extend(
                rows.iter()
                    .filter(has_gain)
                    .map(|row| (format!("{case}, {size}: {}", row.figure), median(row.gains()))),
            );
        }
        plot::bars(&bars, true).replacen("<svg ", "<svg style=\"background:white\" ", 1)
    }
}

impl Row {
    /// Returns, for each round, how many times better the measured build was than the baseline.
    fn gains(&self) -> Vec<f64> {
        let [ours, baseline] = &self.builds[..] else { return Vec::new() };
        let is_lower_better = matches!(self.goal, Goal::Lower | Goal::AtMost(_) | Goal::TimesLower(_));
        let gain = |(ours, baseline): (&f64, &f64)| if is_lower_better { baseline / ours } else { ours / baseline };
        ours.iter().zip(baseline).map(gain).filter(|gain| gain.is_finite()).collect()
    }

    fn warning(&self) -> &'static str {
        let value = median(self.builds.first().cloned().unwrap_or_default());
        if matches!(self.goal, Goal::Efficiency(_)) && value > 1.0 { MODEL_ERROR } else { "" }
    }

    fn cells(&self) -> [(&'static str, String); 5] {
        let build = |at: usize| self.builds.get(at).map_or_else(String::new, |values| summary(values));
        [
            ("", self.figure.clone()),
            ("measured", build(0)),
            ("baseline", build(1)),
            ("gain", summary(&self.gains())),
            ("", self.warning().to_owned()),
        ]
    }
}

/// Formats the median of `values`, with their range if there are several.
fn summary(values: &[f64]) -> String {
    let number = |value: f64| if value < 1000.0 { short(value) } else { grouped(value) };
    let [low, high] = [f64::min, f64::max].map(|pick| values.iter().copied().reduce(pick).map(number));
    match low.zip(high) {
        Some((low, high)) if values.len() > 1 => format!("{} ({low} to {high})", number(median(values.to_vec()))),
        only => only.map(|(value, _)| value).unwrap_or_default(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_median_efficiency_above_1_gets_a_warning() {
        for (goal, median, warning) in [
            (Goal::Efficiency(Some(0.5)), 0.4, ""),
            (Goal::Efficiency(None), 1.2, MODEL_ERROR),
            (Goal::AtMost(1.0), 1.2, ""),
        ] {
            assert_eq!(
                Row { figure: String::new(), goal, builds: vec![vec![0.1, median, 2.0]] }.warning(),
                warning,
                "{goal:?}"
            );
        }
    }

    #[test]
    fn the_plot_has_the_median_gains() {
        let mut rows = Rows::default();
        let case = rows.case("Get", "10 keys, cached");
        case.add("CPU", Goal::TimesLower(2.0), &[vec![1.0, 2.0, 4.0], vec![9.0, 7.0, 4.0]], |value| *value);
        case.add("p99", Goal::Lower, &[vec![1.0], vec![2.0]], |value| *value);
        let plot = rows.plot();
        assert!(plot.contains("Get, 10 keys: CPU") && plot.contains("3.50") && !plot.contains("p99"), "{plot}");
    }

    #[test]
    fn a_summary_has_a_range_only_for_several_values() {
        assert_eq!([&[][..], &[2.0], &[3.0, 1.0, 2000.0]].map(summary), ["", "2.00", "3.00 (1.00 to 2,000)"]);
    }
}
