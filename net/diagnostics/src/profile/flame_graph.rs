//! Draws a profile as an SVG flame graph, with one tower for each thread name.

use std::io;

use inferno::flamegraph::{Options, from_lines};

use super::sampler::Profile;

const IDLE: &str = r#"<svg xmlns="http://www.w3.org/2000/svg" width="600" height="40">
<text x="10" y="25">No samples: the process was idle.</text></svg>
"#;

pub(super) fn render(profile: &Profile) -> io::Result<Vec<u8>> {
    if profile.samples.is_empty() {
        return Ok(IDLE.into());
    }
    // A semicolon separates frames, but also occurs in the names of array types.
    let names: Vec<String> = profile.functions.iter().map(|function| function.name.replace(';', ",")).collect();
    let mut lines = Vec::new();
    for ((thread, stack), count) in &profile.samples {
        let frames = std::iter::once(thread).chain(stack.iter().rev().map(|index| &names[*index]));
        lines.push(format!("{} {count}", frames.map(String::as_str).collect::<Vec<_>>().join(";")));
    }
    let mut options = Options::default();
    options.title = format!("CPU profile of {} s at {} Hz", profile.duration.as_secs(), profile.frequency);
    let mut svg = Vec::new();
    from_lines(&mut options, lines.iter().map(String::as_str), &mut svg).map_err(io::Error::other)?;
    Ok(svg)
}
