use super::*;

fn preview(name: &str, bytes: impl AsRef<[u8]>) -> Preview {
    let bytes = bytes.as_ref();
    let head = &bytes[..bytes.len().min(PREVIEW_BYTES_MAX as usize)];
    build(Format::of(name), head, bytes.len() as u64)
}

/// The lines of a text preview. For a table, its titles and rows, with `|` between the cells.
fn shown(preview: &Preview) -> Vec<String> {
    match &preview.content {
        Content::Binary => vec!["(binary)".into()],
        Content::Lines(lines) => lines.clone(),
        Content::Table(table) => {
            [&table.titles].into_iter().chain(&table.rows).map(|row| row.join("|")).collect()
        }
    }
}

#[test]
fn text_is_decoded_as_editors_save_it() {
    let utf16: Vec<u8> = "\u{feff}é\r\nb".encode_utf16().flat_map(u16::to_le_bytes).collect();
    for bytes in [&utf16[..], "\u{feff}é\r\nb\r\n".as_bytes(), "\x1b[31mé\x1b[0m\rb".as_bytes()] {
        assert_eq!(shown(&preview("a.txt", bytes)), ["é", "b"]);
    }
    let latin1 = preview("a.txt", b"caf\xe9 au lait");
    assert_eq!(shown(&latin1), ["caf\u{fffd} au lait"]);
    assert!(latin1.notes[0].contains("UTF-8"));
}

#[test]
fn binary_data_is_recognized_whatever_its_name() {
    for bytes in [&b"PK\x03\x04\0\0 some text"[..], b"\x80\x02\x8a\xfc\x9c"] {
        assert_eq!(preview("a.csv", bytes).content, Content::Binary);
    }
}

#[test]
fn csv_may_have_quotes_other_separators_and_ragged_rows() {
    for (name, source, expected) in [
        ("a.csv", "\u{feff}a,b\r\n\"x,\r\n\"\"y\"\"\",2\r\n\r\n", vec!["a|b", "x,\n\"y\"|2"]),
        ("a.CSV", "\"a,a,a\";b\n1,5;\"\"", vec!["a,a,a|b", "1,5|"]),
        ("a.csv", "sep=|\na|b,c\n1|2", vec!["a|b,c", "1|2"]),
        ("a.tsv", "a,b\tc\n5\" disk\t\t3\n1", vec!["a,b|c|", "5\" disk||3", "1"]),
    ] {
        assert_eq!(shown(&preview(name, source)), expected, "{source:?}");
    }
}

#[test]
fn json_keeps_its_order_and_its_numbers() {
    let source = r#"{"z":[1.10,NaN,{}],"a\":,":123456789012345678901234567890,"e":[]}"#;
    let expected = r#"{
  "z": [
    1.10,
    NaN,
    {}
  ],
  "a\":,": 123456789012345678901234567890,
  "e": []
}"#;
    assert_eq!(shown(&preview("a.json", source)).join("\n"), expected);
}

#[test]
fn json_lines_have_a_column_for_each_key() {
    let source =
        "{\"item\":\"a\\nb\",\"result\":{\"p\":[1,2]}}\n\n{\"error\":\"bad\",\"item\":7}\n";
    for name in ["results.jsonl", "results.json"] {
        let expected = ["item|result|error", "a\nb|{\"p\":[1,2]}", "7||bad"];
        assert_eq!(shown(&preview(name, source)), expected);
    }
    assert_eq!(shown(&preview("failed.jsonl", "\"a.jpg\"\n3\n")), ["value", "a.jpg", "3"]);
    assert_eq!(shown(&preview("a.jsonl", "{\"a\":1}\n{\"a")), ["a|value", "1", "|{\"a"]);
}

#[test]
fn an_invalid_file_is_shown_as_text_with_the_reason() {
    for (name, source, reason) in [
        ("a.json", "{\n'a': 1}", "invalid JSON in line 2"),
        ("a.jsonl", "{}\n\nloss 3\n", "invalid JSON in line 3"),
        ("a.csv", "a\n\"b\nc", "the quote is not closed"),
    ] {
        let preview = preview(name, source);
        assert_eq!(shown(&preview), Vec::from_iter(source.lines()));
        assert!(preview.notes[0].contains(reason), "{:?}", preview.notes);
    }
}

#[test]
fn each_exceeded_limit_is_named_in_a_note() {
    for (name, source, line_count, note) in [
        ("a.txt", "a\n".repeat(5_001), 5_000, "first 5000 lines"),
        ("a.json", "[".repeat(1 << 20), 5_000, "first 5000 lines"),
        ("a.csv", "a\n".repeat(502), 501, "first 500 rows"),
        ("a.jsonl", "1\n".repeat(501), 501, "first 500 rows"),
        ("a.csv", "a,".repeat(50), 1, "first 50 columns"),
        ("a.csv", "é".repeat(501), 1, "500 characters"),
        ("a.txt", "€".repeat(1 << 20), 1, "first 512KiB"),
    ] {
        let preview = preview(name, source);
        assert_eq!(shown(&preview).len(), line_count, "{note}");
        assert!(preview.notes[0].contains(note), "{:?}", preview.notes);
        assert!(!preview.notes.concat().contains("UTF-8"));
    }
    assert!(preview("a.csv", "a\n".repeat(501)).notes.is_empty());
}

#[test]
fn a_truncated_file_never_shows_a_partial_row() {
    for (name, source) in [
        ("a.csv", "a,b\n\"é\n\"\"x\",22\n3,\"44\"\n"),
        ("a.jsonl", "{\"a\":\"é\\\"\",\"b\":22}\n{\"a\":[3],\"b\":44}\n"),
    ] {
        let all_rows = shown(&preview(name, source));
        for len in 0..source.len() {
            let part = build(Format::of(name), &source.as_bytes()[..len], source.len() as u64);
            if matches!(part.content, Content::Table(_)) {
                assert!(all_rows.starts_with(&shown(&part)), "{len} bytes of {name}");
            }
        }
    }
}

#[test]
fn truncated_json_is_indented_wherever_it_ends() {
    let source = r#"{"é\u00e9":[-1.5e-3,true,NaN,-Infinity,null]}"#;
    for len in 1..source.len() {
        let part = build(Format::Json, &source.as_bytes()[..len], source.len() as u64);
        assert_eq!(shown(&part)[0], "{", "{len} bytes");
    }
}
