//! A log line as HTML: basic colors and bold are kept, and all other escape sequences are removed.

use aho_corasick::AhoCorasick;
use anstream::adapter::WinconBytes;
use maud::{Markup, html};

/// Renders a log line, and highlights the first match of `search` in each run of one style.
pub(crate) fn line(text: &str, search: Option<&AhoCorasick>) -> Markup {
    if !text.contains(char::is_control) {
        return marked(text, search);
    }
    let styled_runs: Vec<_> = WinconBytes::new().extract_next(text.as_bytes()).collect();
    html! {
        @for (style, text) in styled_runs {
            @let color_class = match style.get_fg_color() {
                Some(anstyle::Color::Ansi(color)) => format!("a{}", color.bright(false) as u8),
                _ => String::new(),
            };
            span.(color_class).bold[style.get_effects().contains(anstyle::Effects::BOLD)] {
                (marked(&text, search))
            }
        }
    }
}

fn marked(text: &str, search: Option<&AhoCorasick>) -> Markup {
    let Some(first_match) = search.and_then(|search| search.find(text)) else {
        return html! { (text) };
    };
    html! {
        (text[..first_match.start()])
        mark { (text[first_match.range()]) }
        (text[first_match.end()..])
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn colors_are_kept_and_markup_and_links_are_not() {
        let html =
            super::line("\x1b[1;91m<b>\x1b[0m\x1b]8;;javascript:x\x07a\x1b[2J", None).into_string();
        assert_eq!(html, r#"<span class="a1 bold">&lt;b&gt;</span><span class="">a</span>"#);
    }
}
