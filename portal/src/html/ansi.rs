//! A log line as HTML: basic colors and bold are kept, and all other escape sequences are removed.

use aho_corasick::AhoCorasick;
use anstream::adapter::WinconBytes as StyledSpanParser;
use maud::{Markup, html};

/// Renders a log line. `matcher` finds the text that the user has searched for. In each span of
/// text with one style, the first match is highlighted.
pub(crate) fn render_line(text: &str, matcher: Option<&AhoCorasick>) -> Markup {
    if !text.contains(char::is_control) {
        return highlight_first_match(text, matcher);
    }
    let styled_spans: Vec<_> = StyledSpanParser::new().extract_next(text.as_bytes()).collect();
    html! {
        @for (style, text) in styled_spans {
            // The style sheet has the classes `a0` to `a7` for the eight ANSI colors.
            @let color_class = match style.get_fg_color() {
                Some(anstyle::Color::Ansi(color)) => format!("a{}", color.bright(false) as u8),
                _ => String::new(),
            };
            span.(color_class).bold[style.get_effects().contains(anstyle::Effects::BOLD)] {
                (highlight_first_match(&text, matcher))
            }
        }
    }
}

fn highlight_first_match(text: &str, matcher: Option<&AhoCorasick>) -> Markup {
    let Some(first_match) = matcher.and_then(|matcher| matcher.find(text)) else {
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
    fn colors_are_kept_html_is_escaped_and_hyperlinks_are_removed() {
        let html = super::render_line("\x1b[1;91m<b>\x1b[0m\x1b]8;;javascript:x\x07a\x1b[2J", None)
            .into_string();
        assert_eq!(html, r#"<span class="a1 bold">&lt;b&gt;</span><span class="">a</span>"#);
    }
}
