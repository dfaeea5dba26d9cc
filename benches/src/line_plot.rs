//! Draws line plots as SVG.
//!
//! Unlike the charts in `report.html`, a plot needs no script or style sheet, so the manual can embed it.

const LEFT: f64 = 56.0;
const TOP: f64 = 44.0;
const BOTTOM: f64 = 284.0;
const COLOURS: [&str; 5] = ["#1f6fd6", "#c2560c", "#11805d", "#8a3ab9", "#b42318"];
const DASHES: [&str; 3] = ["none", "7 3", "2 3"];
const GREY: &str = "#9aa5b3";

/// A plot. Coordinates range from 0 to 1, starting at the bottom left. No text may contain markup.
pub(crate) struct LinePlot<'a> {
    /// The text for screen readers.
    pub(crate) description: &'a str,
    pub(crate) x_title: &'a str,
    pub(crate) y_title: &'a str,
    pub(crate) legend_title: &'a str,
    /// The length of the x axis, in pixels.
    pub(crate) width: f64,
    pub(crate) x_ticks: Vec<(f64, String)>,
    pub(crate) y_ticks: Vec<(f64, String)>,
    /// The position of a vertical line that marks an event.
    pub(crate) event_at: Option<f64>,
    pub(crate) curves: Vec<Curve>,
}

/// One line of a plot.
pub(crate) struct Curve {
    pub(crate) name: String,
    pub(crate) is_grey: bool,
    pub(crate) points: Vec<(f64, f64)>,
}

impl LinePlot<'_> {
    pub(crate) fn svg(&self) -> String {
        let Self { description, x_title, y_title, legend_title, curves, .. } = self;
        let x = |share: f64| (LEFT + share * self.width).round();
        let y = |share: f64| (BOTTOM - share * (BOTTOM - TOP)).round();
        let right = x(1.0);
        let (width, height) = (right + 240.0, (50 + 22 * curves.len()).max(340));
        let mut parts = vec![format!(
            "<svg xmlns='http://www.w3.org/2000/svg' viewBox='0 0 {width} {height}' role='img' \
             font-family='sans-serif' font-size='12' fill='#1b2027'>\n\
             <title>{description}</title>\n\
             <rect width='100%' height='100%' fill='white'/>\n\
             <text x='{LEFT}' y='24' font-weight='bold'>{y_title}</text>\n\
             <text x='{right}' dx='20' y='24' font-weight='bold'>{legend_title}</text>\n\
             <text x='{}' y='{BOTTOM}' dy='44' text-anchor='middle'>{x_title}</text>",
            x(0.5)
        )];
        for (at, label) in &self.y_ticks {
            parts.push(format!(
                "<path d='M{LEFT} {0}H{right}' stroke='#e9ecf0'/>\
                 <text x='{LEFT}' y='{0}' dx='-8' dy='4' text-anchor='end'>{label}</text>",
                y(*at)
            ));
        }
        for (at, label) in &self.x_ticks {
            parts.push(format!(
                "<text x='{}' y='{BOTTOM}' dy='20' text-anchor='middle'>{label}</text>",
                x(*at)
            ));
        }
        if let Some(at) = self.event_at.map(x) {
            parts.push(format!("<path d='M{at} {TOP}V{BOTTOM}' stroke='{GREY}'/>"));
        }
        // Draw in reverse order, so that the first curves are on top.
        for (row, curve) in curves.iter().enumerate().rev() {
            let (colour, dashes) = if curve.is_grey {
                (GREY, "none")
            } else {
                let style = curves[..row].iter().filter(|other| !other.is_grey).count();
                (COLOURS[style % COLOURS.len()], DASHES[style % DASHES.len()])
            };
            let mut points = Vec::new();
            for point in &curve.points {
                let (x, y) = (x(point.0), y(point.1));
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
}
