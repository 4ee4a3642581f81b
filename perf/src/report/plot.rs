//! Line plots and bar charts as inline SVG. The colours are legible on both light and dark pages.

use plotters::coord::Shift;
use plotters::coord::ranged1d::{AsRangedCoord, ValueFormatter};
use plotters::prelude::*;
use plotters::style::text_anchor::{HPos, Pos, VPos};

use crate::table::short;

const WIDTH: u32 = 640;
const HEIGHT: u32 = 300;
const BAR_HEIGHT: u32 = 22;
const BAR_LABEL_WIDTH: u32 = 250;
/// The space for longer labels, per character.
const CHARACTER_WIDTH: u32 = 7;
const FONT: (&str, u32) = ("sans-serif", 15);
const GRID: RGBAColor = RGBAColor(128, 128, 128, 0.3);

/// Line colours. A plot shows at most this many series.
const PALETTE: [RGBColor; 8] = [
    RGBColor(0x3f, 0x83, 0xcc),
    RGBColor(0xd9, 0x65, 0x4c),
    RGBColor(0x35, 0xa0, 0x7a),
    RGBColor(0x9d, 0x70, 0xc4),
    RGBColor(0xc4, 0x95, 0x1c),
    RGBColor(0x76, 0x80, 0x8c),
    RGBColor(0xd4, 0x58, 0x92),
    RGBColor(0x22, 0xa0, 0xb5),
];

type Area<'a> = DrawingArea<SVGBackend<'a>, Shift>;
type DrawResult<T> = Result<T, DrawingAreaErrorKind<std::io::Error>>;

/// A linear or logarithmic range of values.
trait Axis: AsRangedCoord<Value = f64, CoordDescType: ValueFormatter<f64>> {}
impl<R: AsRangedCoord<Value = f64, CoordDescType: ValueFormatter<f64>>> Axis for R {}

/// One line of a plot.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Series {
    pub(crate) name: String,
    pub(crate) points: Vec<(f64, f64)>,
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum Scale {
    Linear,
    LogY,
    LogXY,
}

/// Escapes text for HTML. Plotters escapes the text that it draws by itself.
pub(crate) fn escape(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;").replace('"', "&quot;")
}

/// Returns a line plot followed by its legend, or an empty string if there are no points.
pub(crate) fn lines(series: impl Iterator<Item = Series>, scale: Scale, label_x: impl Fn(f64) -> String) -> String {
    let mut series: Vec<_> = series.take(PALETTE.len()).collect();
    series.iter_mut().for_each(|series| series.points.retain(|(x, y)| x.is_finite() && y.is_finite()));
    let (xs, ys): (Vec<f64>, Vec<f64>) = series.iter().flat_map(|series| series.points.iter().copied()).unzip();
    if xs.is_empty() {
        return String::new();
    }
    let linear = |values: &[f64]| 0.0..values.iter().copied().fold(1e-3, f64::max) * 1.05;
    // Span whole decades, because plotters labels little else on a logarithmic axis.
    let log = |values: &[f64]| {
        let exponents = || values.iter().filter(|value| **value > 0.0).map(|value| value.log10());
        let low = exponents().reduce(f64::min).unwrap_or(0.0).floor();
        (10f64.powf(low)..10f64.powf(exponents().fold(low + 1.0, f64::max).ceil())).log_scale()
    };
    let plot = svg((WIDTH, HEIGHT), |area| match scale {
        Scale::Linear => draw_lines(area, &series, (linear(&xs), linear(&ys)), &label_x),
        Scale::LogY => draw_lines(area, &series, (linear(&xs), log(&ys)), &label_x),
        Scale::LogXY => draw_lines(area, &series, (log(&xs), log(&ys)), &label_x),
    });
    let entry = |(series, RGBColor(r, g, b)): (&Series, RGBColor)| {
        format!("<span><i style=\"background:rgb({r},{g},{b})\"></i>{}</span>", escape(&series.name))
    };
    let legend: String = series.iter().zip(PALETTE).map(entry).collect();
    format!("{plot}<figcaption class=\"legend\">{legend}</figcaption>")
}

/// Draws the series. Returns SVG elements that give each point a tooltip, which plotters does not support.
fn draw_lines(
    area: &Area<'_>,
    series: &[Series],
    (x, y): (impl Axis, impl Axis),
    label_x: &dyn Fn(f64) -> String,
) -> DrawResult<String> {
    let mut builder = ChartBuilder::on(area);
    builder.margin(10).margin_right(32).x_label_area_size(22).y_label_area_size(54);
    let mut chart = builder.build_cartesian_2d(x, y)?;
    let (label_x, label_y) = (|x: &f64| label_x(*x), |y: &f64| compact(*y));
    let mut mesh = chart.configure_mesh();
    mesh.disable_x_mesh().max_light_lines(0).bold_line_style(GRID).axis_style(GRID).label_style(FONT);
    mesh.x_labels(8).y_labels(8).x_label_formatter(&label_x).y_label_formatter(&label_y).draw()?;
    let (floor, mut tooltips) = (chart.y_range().start, String::new());
    for (series, colour) in series.iter().zip(PALETTE) {
        // Zero has no position on a logarithmic axis, so draw it at the bottom.
        let clamp = |(x, y): &(f64, f64)| (*x, y.max(floor));
        chart.draw_series(
            LineSeries::new(series.points.iter().map(clamp), colour.filled().stroke_width(2)).point_size(3),
        )?;
        for point in &series.points {
            let (cx, cy) = chart.backend_coord(&clamp(point));
            let title = escape(&format!("{}, {}: {}", series.name, label_x(&point.0), short(point.1)));
            tooltips +=
                &format!("<circle cx=\"{cx}\" cy=\"{cy}\" r=\"5\" opacity=\"0\"><title>{title}</title></circle>");
        }
    }
    Ok(tooltips)
}

/// Returns a horizontal bar chart, or an empty string if there are no bars. With `is_ratio`, a line marks the value 1.
pub(crate) fn bars(bars: &[(String, f64)], is_ratio: bool) -> String {
    let bars: Vec<_> = bars.iter().filter(|(_, value)| value.is_finite()).collect();
    if bars.is_empty() {
        return String::new();
    }
    let max = bars.iter().map(|(_, value)| *value).fold(if is_ratio { 1.0 } else { 1e-3 }, f64::max);
    let rows = bars.len() as f64;
    let labels =
        bars.iter().map(|(name, _)| name.chars().count() as u32 * CHARACTER_WIDTH).fold(BAR_LABEL_WIDTH, u32::max);
    svg((WIDTH - BAR_LABEL_WIDTH + labels, bars.len() as u32 * BAR_HEIGHT), |area| {
        let mut builder = ChartBuilder::on(area);
        let mut chart = builder.margin_left(labels).margin_right(60).build_cartesian_2d(0.0..max, rows..0.0)?;
        for (row, (name, value)) in (0..).map(f64::from).zip(&bars) {
            let label = |text: String, x: f64, offset: i32, anchor: HPos| {
                let style = TextStyle::from(FONT).pos(Pos::new(anchor, VPos::Center));
                EmptyElement::at((x, row + 0.5)) + Text::new(text, (offset, 0), style)
            };
            chart.draw_series([Rectangle::new([(0.0, row + 0.15), (*value, row + 0.85)], PALETTE[0].filled())])?;
            chart.draw_series([
                label(name.clone(), 0.0, -8, HPos::Right),
                label(short(*value), *value, 6, HPos::Left),
            ])?;
        }
        if is_ratio {
            chart.draw_series(DashedLineSeries::new([(1.0, 0.0), (1.0, rows)], 4, 3, PALETTE[1].into()))?;
        }
        Ok(String::new())
    })
}

/// Returns the `<svg>` element that `draw` paints, with the extra elements that `draw` returns on top.
fn svg(size: (u32, u32), draw: impl FnOnce(&Area<'_>) -> DrawResult<String>) -> String {
    let mut out = String::new();
    // Dropping the drawing area closes the element.
    let extra = draw(&SVGBackend::with_string(&mut out, size).into_drawing_area());
    let extra = extra.expect("drawing into a string does no I/O");
    out.replacen("<svg ", "<svg role=\"img\" ", 1).replacen("</svg>", &format!("{extra}</svg>"), 1)
}

/// Formats an axis label: `12k` for 12,000.
fn compact(value: f64) -> String {
    let (unit, suffix) = match value {
        1e6.. => (1e6, "M"),
        1e4.. => (1e3, "k"),
        _ => (1.0, ""),
    };
    format!("{}{suffix}", (value / unit * 1e3).round() / 1e3)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn plot(name: &str, points: &[(f64, f64)], scale: Scale) -> String {
        lines([Series { name: name.into(), points: points.into() }].into_iter(), scale, |x| format!("{x}{name}"))
    }

    #[test]
    fn names_are_escaped_once() {
        let name = "<script>&";
        for plot in [plot(name, &[(1.0, 1.0), (2.0, 3.0)], Scale::Linear), bars(&[(name.into(), 1.0)], true)] {
            assert!(
                plot.contains("&lt;script&gt;&amp;") && !plot.contains("<script") && !plot.contains("&amp;lt;"),
                "{plot}"
            );
        }
    }

    #[test]
    fn a_logarithmic_axis_spaces_decades_evenly() {
        let plot = plot("", &[(1.0, 10.0), (10.0, 100.0), (100.0, 1000.0)], Scale::LogXY);
        let cy = |rest: &str| rest.split('"').next()?.parse::<i32>().ok();
        let ys: Vec<_> = plot.split(" cy=\"").filter_map(cy).collect();
        assert!(ys[0] > ys[2] && (ys[0] + ys[2] - 2 * ys[1]).abs() <= 2, "{ys:?}");
    }

    #[test]
    fn degenerate_data_can_be_plotted() {
        for scale in [Scale::Linear, Scale::LogY, Scale::LogXY] {
            for points in [&[(0.0, 0.0)][..], &[(1.0, 0.0), (2.0, 5.0), (3.0, f64::NAN), (4.0, f64::INFINITY)]] {
                assert!(plot("", points, scale).contains("</svg>"));
            }
            assert_eq!(plot("", &[], scale), "");
        }
        assert!(bars(&[("zero".into(), 0.0), ("none".into(), f64::NAN)], false).contains("zero"));
    }
}
