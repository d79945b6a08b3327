//! Colors and text effects: the "select graphic rendition" sequence of ECMA-48, with xterm's 256
//! colors and true colors.

use anstyle::{Effects, RgbColor};
use anstyle_parse::{Params, ParamsIter};

/// The eight basic colors and their bright forms, in the portal's shades.
const BASIC_COLORS: [u32; 16] = [
    0x22_2222, 0xff_8899, 0x55_dd99, 0xee_bb55, 0x88_bbff, 0xdd_99ff, 0x55_dddd, 0xdd_dddd,
    0x88_8899, 0xff_aaaa, 0x88_eebb, 0xff_dd88, 0xaa_ccff, 0xee_bbff, 0x99_eeee, 0xff_ffff,
];

/// The appearance of text.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Style {
    /// The color of the text; `None` for the default.
    pub foreground: Option<RgbColor>,
    /// The color behind the text; `None` for the default.
    pub background: Option<RgbColor>,
    /// Such as bold or underlined.
    pub effects: Effects,
}

impl Style {
    /// The default colors, without effects.
    pub const PLAIN: Style = Style { foreground: None, background: None, effects: Effects::new() };

    pub(super) fn apply(&mut self, params: &Params) {
        let mut params = params.iter();
        while let Some(values) = params.next() {
            match values[0] {
                0 => *self = Style::PLAIN,
                1 => self.effects |= Effects::BOLD,
                2 => self.effects |= Effects::DIMMED,
                3 => self.effects |= Effects::ITALIC,
                4 if values != [4, 0] => self.effects |= Effects::UNDERLINE,
                7 => self.effects |= Effects::INVERT,
                9 => self.effects |= Effects::STRIKETHROUGH,
                22 => self.effects -= Effects::BOLD | Effects::DIMMED,
                23 => self.effects -= Effects::ITALIC,
                4 | 24 => self.effects -= Effects::UNDERLINE,
                27 => self.effects -= Effects::INVERT,
                29 => self.effects -= Effects::STRIKETHROUGH,
                code @ 30..=37 => self.foreground = palette_color(code - 30),
                code @ 40..=47 => self.background = palette_color(code - 40),
                code @ 90..=97 => self.foreground = palette_color(code - 90 + 8),
                code @ 100..=107 => self.background = palette_color(code - 100 + 8),
                38 => self.foreground = extended_color(values, &mut params),
                48 => self.background = extended_color(values, &mut params),
                // The color of an underline is not shown, but its arguments must be skipped.
                58 => _ = extended_color(values, &mut params),
                39 => self.foreground = None,
                49 => self.background = None,
                _ => {}
            }
        }
    }
}

/// Decodes `5;INDEX` or `2;RED;GREEN;BLUE`. With colons, the arguments are in `values`, after the
/// code. With semicolons, they are taken from `params`.
fn extended_color(values: &[u16], params: &mut ParamsIter<'_>) -> Option<RgbColor> {
    let mut next = || params.next().map(|values| values[0]);
    match *values {
        [_, 5, index] => palette_color(index),
        // The longer form has the id of a color space.
        [_, 2, red, green, blue] | [_, 2, _, red, green, blue] => true_color(red, green, blue),
        [_] => match next()? {
            5 => palette_color(next()?),
            2 => true_color(next()?, next()?, next()?),
            _ => None,
        },
        _ => None,
    }
}

fn true_color(red: u16, green: u16, blue: u16) -> Option<RgbColor> {
    Some(RgbColor(red.try_into().ok()?, green.try_into().ok()?, blue.try_into().ok()?))
}

/// One of xterm's 256 colors: the basic colors, a cube of 6 levels per channel, and 24 grays.
fn palette_color(index: u16) -> Option<RgbColor> {
    match index {
        0..=15 => {
            let [_, red, green, blue] = BASIC_COLORS[usize::from(index)].to_be_bytes();
            Some(RgbColor(red, green, blue))
        }
        16..=231 => {
            let level = |step: u16| if step == 0 { 0 } else { 55 + 40 * step };
            let cube_index = index - 16;
            true_color(level(cube_index / 36), level(cube_index / 6 % 6), level(cube_index % 6))
        }
        232..=255 => {
            let gray = 8 + 10 * (index - 232);
            true_color(gray, gray, gray)
        }
        _ => None,
    }
}
