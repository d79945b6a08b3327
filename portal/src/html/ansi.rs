//! A line of a log as HTML, with its colors and text effects.
//!
//! The content security policy forbids `style` attributes. So a color is rounded to 16 levels per
//! channel, and `logs.css` has a class for each level of each channel.

use aho_corasick::AhoCorasick;
use anstyle::{Effects, RgbColor};
use maud::{Markup, html};
use std::ops::Range;
use yard_present::view::terminal::{Style, StyledLine};

/// The red, green and blue of a color, each from 0 to [`LEVEL_MAX`].
type Levels = [u8; 3];

const LEVEL_MAX: u8 = 15;
/// The text color of a log, in both themes.
const DEFAULT_FOREGROUND: Levels = [13, 13, 14];
/// The background that contrast is checked against. It is at least as light as the dark backgrounds
/// in `logs.css`, so text that is legible on this color is legible on those too.
const DEFAULT_BACKGROUND: Levels = [2, 2, 2];
/// The contrast ratio of level AA in WCAG 2.
const CONTRAST_MIN: f32 = 4.5;
/// The most matches that are highlighted in one line.
const MARKS_MAX: usize = 32;
const EFFECT_CLASSES: [(Effects, &str); 4] = [
    (Effects::BOLD, "bold"),
    (Effects::ITALIC, "italic"),
    (Effects::UNDERLINE, "underline"),
    (Effects::STRIKETHROUGH, "struck"),
];

/// Renders a line, and highlights the text that `matcher` finds.
pub(crate) fn render_line(line: &StyledLine, matcher: Option<&AhoCorasick>) -> Markup {
    let matches = matcher.into_iter().flat_map(|matcher| matcher.find_iter(&line.text));
    let marks: Vec<_> = matches.take(MARKS_MAX).map(|found| found.range()).collect();
    let render = |bytes| render_with_marks(&line.text, bytes, &marks);
    let plain_starts = || [0].into_iter().chain(line.spans.iter().map(|span| span.bytes.end));
    html! {
        @for (plain_start, span) in plain_starts().zip(&line.spans) {
            (render(plain_start..span.bytes.start))
            span class=(style_classes(span.style)) { (render(span.bytes.clone())) }
        }
        (render(line.spans.last().map_or(0, |span| span.bytes.end)..line.text.len()))
    }
}

/// Renders a range of `text`, and highlights its parts that are in `marks`.
fn render_with_marks(text: &str, mut bytes: Range<usize>, marks: &[Range<usize>]) -> Markup {
    html! {
        @for mark in marks {
            @let marked = mark.start.max(bytes.start)..mark.end.min(bytes.end);
            @if !marked.is_empty() {
                @let plain_start = std::mem::replace(&mut bytes.start, marked.end);
                (text[plain_start..marked.start]) mark { (text[marked]) }
            }
        }
        (text[bytes])
    }
}

/// The CSS classes of a style. A color has one class per channel: `fr8` sets the foreground's red
/// to level 8, and `bbf` sets the background's blue to level 15.
fn style_classes(Style { foreground, background, effects }: Style) -> String {
    let mut foreground = foreground.map(to_levels);
    let mut background = background.map(to_levels);
    if effects.contains(Effects::INVERT) {
        let inverted_foreground = background.unwrap_or(DEFAULT_BACKGROUND);
        background = Some(foreground.unwrap_or(DEFAULT_FOREGROUND));
        foreground = Some(inverted_foreground);
    }
    if effects.contains(Effects::DIMMED) {
        foreground = Some(foreground.unwrap_or(DEFAULT_FOREGROUND).map(|level| level * 2 / 3));
    }
    let mut classes = Vec::new();
    if foreground.is_some() || background.is_some() {
        let [red, green, blue] = legible_color(
            foreground.unwrap_or(DEFAULT_FOREGROUND),
            background.unwrap_or(DEFAULT_BACKGROUND),
        );
        classes.push(format!("fg fr{red:x} fg{green:x} fb{blue:x}"));
    }
    if let Some([red, green, blue]) = background {
        classes.push(format!("bg br{red:x} bg{green:x} bb{blue:x}"));
    }
    let used_effects = EFFECT_CLASSES.iter().filter(|(effect, _)| effects.contains(*effect));
    classes.extend(used_effects.map(|(_, class)| class.to_string()));
    classes.join(" ")
}

fn to_levels(RgbColor(red, green, blue): RgbColor) -> Levels {
    let step = u8::MAX / LEVEL_MAX;
    [red, green, blue].map(|value| value.saturating_add(step / 2) / step)
}

/// Lightens or darkens `color` until it is legible on `background`. This always succeeds, because
/// either white or black has enough contrast with any background.
fn legible_color(mut color: Levels, background: Levels) -> Levels {
    let should_lighten = contrast([LEVEL_MAX; 3], background) >= CONTRAST_MIN;
    for _ in 0..LEVEL_MAX {
        if contrast(color, background) >= CONTRAST_MIN {
            break;
        }
        color = color.map(|level| {
            if should_lighten { LEVEL_MAX.min(level + 1) } else { level.saturating_sub(1) }
        });
    }
    color
}

/// The contrast ratio of WCAG 2.
fn contrast(first: Levels, second: Levels) -> f32 {
    let luminance = |color: Levels| {
        let [red, green, blue] = color.map(|level| match level {
            0 => 0.0,
            _ => ((f32::from(level) / f32::from(LEVEL_MAX) + 0.055) / 1.055).powf(2.4),
        });
        0.2126 * red + 0.7152 * green + 0.0722 * blue
    };
    let ratio = (luminance(first) + 0.05) / (luminance(second) + 0.05);
    ratio.max(ratio.recip())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::logs::scan;
    use yard_present::view::terminal;

    fn render(log: &str, search_text: &str) -> String {
        let matcher = scan::matcher(search_text).unwrap();
        render_line(&terminal::lines_of(log.as_bytes(), /* offset */ 0)[0], Some(&matcher))
            .into_string()
    }

    #[test]
    fn colors_are_kept_html_is_escaped_and_hyperlinks_are_removed() {
        assert_eq!(
            render("\x1b[1;38;5;208m<b>\x1b[0m\x1b]8;;javascript:x\x07a", "none"),
            r#"<span class="fg frf fg8 fb0 bold">&lt;b&gt;</span>a"#
        );
    }

    #[test]
    fn a_match_is_highlighted_across_styles() {
        assert_eq!(
            render("an \x1b[1mERR\x1b[m: é, err:", "err:"),
            r#"an <span class="bold"><mark>ERR</mark></span><mark>:</mark> é, <mark>err:</mark>"#
        );
    }

    #[test]
    fn text_is_legible_on_every_background() {
        for index in 0..16 * 16 * 16_u16 {
            let color = [index >> 8, index >> 4 & 15, index & 15].map(|level| level as u8);
            assert!(contrast(legible_color(color, color), color) >= CONTRAST_MIN, "{color:?}");
        }
    }
}
