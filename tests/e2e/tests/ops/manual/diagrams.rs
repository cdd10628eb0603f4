//! Draws `docs/images/NAME.svg` from each `NAME.pikchr`. With `UPDATE_REFERENCE` set, the test rewrites the pictures.

use std::{env, fs};

use pikchr::{Pikchr, PikchrFlags};
use torc_e2e::manual::root;

use super::links::files;

/// Draws a diagram as a standalone picture. Its own font and background keep it readable in light and dark themes.
fn draw(source: &str) -> Result<String, String> {
    let picture = Pikchr::render(source, None, PikchrFlags::default())?;
    let (start_tag, shapes) = picture
        .rendered()
        .split_once('\n')
        .ok_or("an empty diagram")?;
    let size = start_tag
        .split("viewBox=\"0 0 ")
        .nth(1)
        .and_then(|rest| rest.split('"').next()?.split_once(' '));
    let (width, height) = size.ok_or("a diagram without a size")?;
    Ok(format!(
        r#"<svg xmlns="http://www.w3.org/2000/svg" width="{width}" viewBox="0 0 {width} {height}" font-family="Helvetica, Arial, sans-serif" font-size="18">
<rect width="100%" height="100%" fill="white"/>
{shapes}"#
    ))
}

#[test]
fn every_diagram_matches_its_source() {
    let sources = files(&root().join("docs/images"), "pikchr");
    assert!(!sources.is_empty());
    for source in sources {
        let text = fs::read_to_string(&source).expect("read the source");
        let drawn = draw(&text).unwrap_or_else(|error| panic!("{}: {error}", source.display()));
        let path = source.with_extension("svg");
        if env::var_os("UPDATE_REFERENCE").is_some() {
            fs::write(&path, &drawn).expect("write the picture");
        }
        assert!(
            fs::read_to_string(&path).is_ok_and(|stored| stored == drawn),
            "{} differs from its source: run `make reference` and commit the result",
            path.display()
        );
    }
}
