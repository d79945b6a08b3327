use super::screen::ROWS_MAX;
use super::*;
use anstyle::{Effects, RgbColor};

/// The lines of a complete log. They must not depend on how its bytes are split into chunks.
fn shown(log: impl AsRef<[u8]>) -> Vec<String> {
    let [whole, bytewise] = [usize::MAX, 1].map(|chunk_bytes| {
        let start_offset = 0;
        // This sequence number orders the lines of several streams, so one stream needs only one.
        let write_order = 1;
        let mut terminal = Terminal::new(start_offset);
        log.as_ref().chunks(chunk_bytes).for_each(|chunk| terminal.feed(chunk, write_order));
        terminal.close();
        terminal.flush();
        terminal.take_scrollback().into_iter().map(|line| line.text).collect::<Vec<_>>()
    });
    assert_eq!(whole, bytewise);
    whole
}

#[test]
fn control_characters_and_sequences_act_as_in_a_terminal() {
    for (log, expected) in [
        ("a\r\n\nb\n", "a||b"),
        ("long line\rab", "abng line"),
        ("a\x1b[5Cb\r1\r234\r56\r7\r训\r", "训4   b"),
        ("abc\x08\x08X\x07\0\x7f", "aXc"),
        ("a\tb\t\tc", "a       b               c"),
        ("abcd\x1b[2D\x1b[K", "ab"),
        ("abcd\x1b[2D\x1b[1K", "   d"),
        ("abcd\x1b[2Kx", "    x"),
        ("abcd\r\x1b[2X\x1b[5Cx\x1b[2Gy", " ycd x"),
        ("a\nb\nc\x1b[2Ax\x1b[Ey\x1b[9Fz", "zx|y|c"),
        ("a\x1b[2Bb", "a|| b"),
        ("a\nbb\nc\x1b[2;2H\x1b[J", "a|b"),
        ("a\nbb\nc\x1b[2;1H\x1b[1J", "| b|c"),
        ("a\x1b7b\nc\x1b8x", "ax|c"),
        ("\x1b[?25la\x1b(B\x1b[>4;2m\x1b[?25h", "a"),
        ("\x1b]0;títle\x07a\x1b]8;;http://x\x1b\\b\x1bPq#0\x1b\\é", "abé"),
        ("0123456789\r训练", "训练456789"),
        ("训练\rx", "x 练"),
    ] {
        assert_eq!(shown(log).join("|"), expected, "{log:?}");
    }
}

#[test]
fn output_survives_a_cleared_screen_and_an_unterminated_sequence() {
    assert_eq!(shown("a\n\x1b[H\x1b[2J\x1b[3Jb\n\x1b[H\x1b[Jc"), ["a", "b", "c"]);
    assert_eq!(shown("a\x1b]0;title\nb\x1b[1\nc"), ["a", "b", "c"]);
}

#[test]
fn progress_bars_leave_their_last_state() {
    let bar: String = (0..3_000).map(|step| format!("\rtrain {step} |██|")).collect();
    assert_eq!(shown(format!("start\n{bar}\nend")), ["start", "train 2999 |██|", "end"]);
    let nested: String = (0..600).map(|step| format!("\n\rbatch {step}\x1b[A")).collect();
    assert_eq!(shown(format!("start\nepoch 1{nested}")), ["start", "epoch 1", "batch 599"]);
}

#[test]
fn invalid_utf8_is_replaced_without_losing_the_next_byte() {
    assert_eq!(shown(b"a\xe2\x96\nb\xffc\xe2"), ["a\u{fffd}", "b\u{fffd}c\u{fffd}"]);
    // A slice from the middle of a stream may begin and end inside a character.
    let offset = 1;
    assert_eq!(lines_of(&"██".as_bytes()[1..5], offset).len(), 0);
}

#[test]
fn hostile_sizes_are_limited() {
    let lines = shown("\x1b[65535B\x1b[65535Cx".repeat(1_000));
    assert!(lines.len() <= 2 * ROWS_MAX && lines.iter().all(|line| line.len() <= COLUMNS_MAX));
    assert_eq!(shown(format!("a\x1b]1337;{}\x07b", "x".repeat(100_000))), ["ab"]);
    assert_eq!(shown(format!("a\x1b[{}mb", "1;".repeat(100))), ["ab"]);
}

#[test]
fn random_sequences_never_panic() {
    let pieces = "\x1b[,\x1b,\x1b],;,:,0,1,2,38,5,999,A,B,C,D,H,J,K,X,m,s,u,7,8,\n,\r,\t,\x08,训,x";
    let pieces: Vec<_> = pieces.split(',').chain(["\x1b[", "\rab"].repeat(4)).collect();
    let mut state = 1_u64;
    for iteration in 0..100 {
        let next_piece = || {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            pieces[(state >> 33) as usize % pieces.len()]
        };
        let log: String = std::iter::repeat_with(next_piece).take(500).collect();
        // The terminal has fast paths for overwritten progress bars and for runs of ASCII text.
        // `shown` also checks those, because it compares the result with that of one-byte chunks.
        shown(&log);
        let offset = iteration % 2;
        let lines = lines_of(log.as_bytes(), offset);
        assert!(lines.iter().all(|line| !line.text.contains(char::is_control)));
    }
}

#[test]
fn all_forms_of_colors_are_decoded() {
    let style = |codes: &str| lines_of(format!("\x1b[{codes}mx").as_bytes(), 0)[0].spans[0].style;
    let orange = Some(RgbColor(255, 135, 0));
    for codes in ["38;5;208", "38:5:208", "38;2;255;135;0", "38:2::255:135:0"] {
        assert_eq!(style(codes), Style { foreground: orange, ..Style::PLAIN }, "{codes}");
    }
    assert_eq!(style("91;48;5;232").background, Some(RgbColor(8, 8, 8)));
    assert_eq!(style("1;3;31;22;39;58;5;1"), Style { effects: Effects::ITALIC, ..Style::PLAIN });
}
