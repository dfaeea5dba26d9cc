//! Plots the percentage of stale reads by *age*, the time since the write was acknowledged.
//!
//! Unlike the charts in `report.html`, the plot needs no script or style sheet, so the manual can embed it.

const LEFT: usize = 56;
const TOP: f64 = 44.0;
const BOTTOM: f64 = 284.0;
/// The width of one age range on the x axis, in pixels.
const AGE_RANGE_WIDTH: usize = 60;
const COLOURS: [&str; 5] = ["#1f6fd6", "#c2560c", "#11805d", "#8a3ab9", "#b42318"];
const DASHES: [&str; 3] = ["none", "7 3", "2 3"];
/// The colour of all curves without a stale read, which coincide.
const GREY: &str = "#9aa5b3";

/// The staleness of one combination of R and W.
pub(super) struct StalenessCurve {
    pub(super) name: String,
    /// The percentage of stale reads in each age range; `None` for a range without reads.
    pub(super) percents: Vec<Option<f64>>,
}

impl StalenessCurve {
    fn peak(&self) -> f64 {
        self.percents.iter().flatten().copied().fold(0.0, f64::max)
    }
}

/// Returns an SVG image. The labels of the `ages` and the names of the curves must not contain markup.
pub(super) fn svg(ages: &[String], curves: &[StalenessCurve]) -> String {
    let peak = curves.iter().map(StalenessCurve::peak).fold(0.0, f64::max);
    let mut scales = [1.0, 2.0, 4.0, 10.0, 20.0, 40.0, 60.0, 80.0].into_iter();
    let scale = scales.find(|scale| *scale >= peak).unwrap_or(100.0);
    let x = |range: usize| LEFT + AGE_RANGE_WIDTH * range + AGE_RANGE_WIDTH / 2;
    let y = |percent: f64| (BOTTOM - percent / scale * (BOTTOM - TOP)).round();
    let right = LEFT + AGE_RANGE_WIDTH * ages.len();
    let (width, height) = (right + 240, (50 + 22 * curves.len()).max(340));
    let mut parts = vec![format!(
        "<svg xmlns='http://www.w3.org/2000/svg' viewBox='0 0 {width} {height}' role='img' \
         font-family='sans-serif' font-size='12' fill='#1b2027'>\n\
         <title>Stale reads by time since the write was acknowledged</title>\n\
         <rect width='100%' height='100%' fill='white'/>\n\
         <text x='{LEFT}' y='24' font-weight='bold'>Share of stale reads</text>\n\
         <text x='{right}' dx='20' y='24' font-weight='bold'>Stale reads in total</text>\n\
         <text x='{}' y='{BOTTOM}' dy='44' text-anchor='middle'>\
         Time since the write was acknowledged (ms)</text>",
        LEFT.midpoint(right)
    )];
    for percent in [0.0, 0.25, 0.5, 0.75, 1.0].map(|share| share * scale) {
        parts.push(format!(
            "<path d='M{LEFT} {0}H{right}' stroke='#e9ecf0'/>\
             <text x='{LEFT}' y='{0}' dx='-8' dy='4' text-anchor='end'>{percent}%</text>",
            y(percent)
        ));
    }
    for (range, age) in ages.iter().enumerate() {
        parts.push(format!(
            "<text x='{}' y='{BOTTOM}' dy='20' text-anchor='middle'>{age}</text>",
            x(range)
        ));
    }
    // Draw in reverse order, so that the grey curves do not hide the curves of small quorums.
    for (row, curve) in curves.iter().enumerate().rev() {
        let (colour, dashes) = if curve.peak() > 0.0 {
            let style = curves[..row]
                .iter()
                .filter(|other| other.peak() > 0.0)
                .count();
            (COLOURS[style % COLOURS.len()], DASHES[style % DASHES.len()])
        } else {
            (GREY, "none")
        };
        let mut points = Vec::new();
        for (range, percent) in curve.percents.iter().enumerate() {
            let Some(percent) = *percent else { continue };
            let (x, y) = (x(range), y(percent));
            parts.push(format!("<circle cx='{x}' cy='{y}' r='3' fill='{colour}'/>"));
            points.push(format!("{x},{y}"));
        }
        let legend = 46 + 22 * row;
        parts.push(format!(
            "<g fill='none' stroke='{colour}' stroke-width='2' stroke-dasharray='{dashes}'>\
             <polyline points='{}'/><path d='M{right} {legend}m20 0h26'/></g>\
             <text x='{right}' y='{legend}' dx='54' dy='4'>{}</text>",
            points.join(" "),
            curve.name
        ));
    }
    parts.join("\n") + "\n</svg>"
}
