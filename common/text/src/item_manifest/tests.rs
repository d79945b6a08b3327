//! Tests of the formats, encodings and errors of manifests: the files that list the items of batch
//! scoring jobs.

use super::text_stream::CHUNK_BYTES;
use super::*;

/// Reads a whole manifest, and returns its items and its warnings.
fn read(path: &str, bytes: &[u8]) -> Result<(Vec<String>, Vec<String>), ManifestError> {
    let mut reader = ManifestReader::new(path, bytes)?;
    let items = std::iter::from_fn(|| reader.next_item().transpose()).collect::<Result<_, _>>()?;
    Ok((items, reader.warnings()))
}

fn encode_utf16(text: &str, to_bytes: fn(u16) -> [u8; 2]) -> Vec<u8> {
    std::iter::once(0xfeff).chain(text.encode_utf16()).flat_map(to_bytes).collect()
}

#[test]
fn every_format_encoding_and_line_break_gives_the_same_items() {
    let rows = [r#"{"id":"007","text":" größe, 😀"}"#, r#"{"id":"","text":"a\u000a\"b\""}"#];
    let lines = rows.join("\n");
    for (path, text, expected) in [
        ("a.txt", "a\n\n b\n".into(), [r#""a""#, r#"" b""#]),
        ("a.csv", "id,text\n007,\" größe, 😀\"\n,\"a\n\"\"b\"\"\"\n,\n\n".into(), rows),
        ("a.CSV", "id; text;;\n007; größe, 😀;;\n;\"a\n\"\"b\"\"\";;\n;;;".into(), rows),
        ("a.csv", "sep=|\nid|text\n007| größe, 😀\n|\"a\n\"\"b\"\"\"".into(), rows),
        ("a.tsv", "id\ttext\n007\t größe, 😀\n\t\"a\n\"\"b\"\"\"\n".into(), rows),
        ("a.tsv", "a, b\n5\" disk\n\"\"\n".into(), [r#"{"a, b":"5\" disk"}"#, r#"{"a, b":""}"#]),
        ("a.csv", "#TYPE A.B\nid,text\n007,\" größe, 😀\"\n,\"a\n\"\"b\"\"\"".into(), rows),
        ("a.csv", "a\n1\n\u{feff}\"a\"\n2\n".into(), [r#"{"a":"1"}"#, r#"{"a":"2"}"#]),
        ("a.tsv", "a\n\"A\" b\n\"c\"\n".into(), [r#"{"a":"\"A\" b"}"#, r#"{"a":"c"}"#]),
        ("a.txt", "中文\nਪਰ".into(), [r#""中文""#, r#""ਪਰ""#]),
        ("a.jl", lines.clone(), rows),
        ("a.JsonLines", lines.clone(), rows),
        ("a.json", format!("\n{lines}\n"), rows),
        ("a.json", format!("[{}]\n", rows.join(",")), rows),
        ("a.json", "[\n  [\n    1,\n    2\n  ],\n  \"]\"\n]\n".into(), ["[1,2]", r#""]""#]),
        ("a.json", "[NaN,{\"NaN\":-Infinity}]".into(), ["NaN", r#"{"NaN":-Infinity}"#]),
        ("a.json", "[1]\n[2]".into(), ["[1]", "[2]"]),
    ] {
        for line_break in ["\n", "\r\n", "\r"] {
            let text: String = text.replace('\n', line_break);
            for bytes in [
                text.clone().into_bytes(),
                format!("\u{feff}{text}").into_bytes(),
                encode_utf16(&text, u16::to_le_bytes),
                encode_utf16(&text, u16::to_be_bytes),
            ] {
                let expected_items = expected.map(String::from).into();
                assert_eq!(read(path, &bytes), Ok((expected_items, vec![])), "{path}: {text:?}");
            }
        }
    }
}

#[test]
fn an_unnamed_index_gets_the_name_that_pandas_gives_it() {
    let items = |text: &str| read("a.csv", text.as_bytes()).unwrap().0;
    assert_eq!(items(",a\n0,x"), [r#"{"Unnamed: 0":"0","a":"x"}"#]);
    assert_eq!(items(",Unnamed: 0\n0,1"), [r#"{"Unnamed: 0.1":"0","Unnamed: 0":"1"}"#]);
}

#[test]
fn an_error_names_the_line_and_the_fix() {
    for (path, bytes, problem, fix) in [
        ("a.csv", &b"a,b,a\n1,2,3"[..], "line 1: two columns are named a", "rename"),
        ("a.csv", b"a,\n0,x", "line 1: column 2 has no name", "name the column"),
        ("a.csv", b"a,b\n\"Best\" film,1", "line 2: unexpected text after", "quotes"),
        ("a.csv", b"a,b\n\"x\ny\",1\n2", "line 4: the number of values is 1", "each column"),
        ("a.csv", b"a,b\r1,2\r1,2,3", "line 3: the number of values is 3", "quotes"),
        ("a.csv", b"a,b\n1,\"x\n2,y\n", "line 2: the quote is not closed", "quotes"),
        ("a.csv", b"a,b;c\n1,2", "line 1: the header uses both", "sep=;"),
        ("a.csv", b"1,good\n2,bad", "line 1: 1 is a value", "names of the columns"),
        ("a.csv", b"a/1.jpg\na/2.jpg", "line 1: a/1.jpg is a value", "names of the columns"),
        ("a.csv", b"a\rb\rgr\xf6\xdfe", "line 3: the file is not UTF-8", "windows-1252"),
        ("a.csv", "sep=§\na§b".as_bytes(), "line 1: the separator § is not", "sep=;"),
        ("a.txt", b"ab\nc\0", "line 2: the file has a zero byte", "UTF-8"),
        ("a.txt", b"\xff\xfea\0\n\0bc\r\nde", "line 2: the file starts as UTF-16", "one encoding"),
        ("a.txt", b"\xff\xfea\0\n\0bc\nde\n", "line 2: the file starts as UTF-16", "one encoding"),
        ("a.txt", b"PAR1\x15\x04\0", "not text", "CSV"),
        ("a.jsonl", b"\x1f\x8b\x08", "not UTF-8", "UTF-8"),
        ("a.Parquet", b"", "cannot be a .parquet file", "yard.score"),
        ("a.xlsx", b"", "cannot be a .xlsx file", "CSV"),
        ("a.jsonl", b"1\n{a}", "line 2 is not valid JSON", "per line"),
        ("a.json", b"{\"text\":{\"0\":\"a\"}}", "neither a JSON array", "records"),
        ("a.json", b"[1,\n2", "line 2 is not valid JSON: the end", "complete array"),
        ("a.json", b"[1,\n2] 3", "line 2 is not valid JSON: 3", "complete array"),
        ("a.txt", &vec![b'a'; ITEM_BYTES_MAX + 1], "line 1: the item exceeds 1 MiB", "paths"),
    ] {
        let error = read(path, bytes).unwrap_err();
        assert!(error.problem.contains(problem) && error.fix.contains(fix), "{problem}: {error:?}");
    }
}

#[test]
fn probable_mistakes_get_a_warning() {
    let warning = |path, text: &str| read(path, text.as_bytes()).unwrap().1.concat();
    assert!(warning("a.txt", "{\"a\": 1}\n{}").contains(".jsonl"));
    assert_eq!(warning("a.txt", "{\"a\": 1}\n{b}\n{}"), "");
    assert!(warning("a.csv", "good,1\nbad,0").contains("line 1 is read as the header"));
    assert!(warning("a.csv", "This is the best film so far\nBad").contains("not scored"));
    let stray_quotes = "id\ttext\n1\t\"Great movie\n2\tok\n3\tsize 5\"\n4\tz\n";
    assert!(warning("a.tsv", stray_quotes).contains("line 2: a quoted value spans lines"));
    assert!(warning("a.csv", "a,b\n1,2\na,b\n3,4").contains("line 3 equals the header"));
    assert!(warning("a.csv", "a,b\n1,2\n\u{feff}b,a\n3,4").contains("line 3 starts another file"));
    assert!(warning("a.csv", "a,b\n1,2\n,\n3,4").contains("skipped, first in line 3"));
    assert!(warning("a.csv", "text\ngood\n\nbad\n").contains("skipped, first in line 3"));
    assert_eq!(warning("a.csv", "text\ngood\n\n"), "");
    let table = "id\ttext\r\n1\ta\r\n";
    let (_, warnings) = read("a.txt", &encode_utf16(table, u16::to_le_bytes)).unwrap();
    assert!(warnings.concat().contains("rename the file to .tsv"));
    assert_eq!(warning("a.txt", table), "");
}

#[test]
fn characters_and_line_breaks_may_span_chunks() {
    // The text `😀\r\n` starts `distance` bytes before the end of the first chunk.
    for (is_utf16, distance) in [(false, 2), (false, 5), (false, 6), (true, 2), (true, 6)] {
        // In UTF-16, each space takes two bytes, and so does the byte order mark.
        let padding_len =
            if is_utf16 { (CHUNK_BYTES - distance) / 2 - 1 } else { CHUNK_BYTES - distance };
        let padding_line = format!("{}\n", " ".repeat(padding_len / 4 - 1));
        let text = format!("{}{}😀\r\nx", padding_line.repeat(4), " ".repeat(padding_len % 4));
        let bytes = if is_utf16 { encode_utf16(&text, u16::to_le_bytes) } else { text.into() };
        let mut stream = TextStream::new(&bytes[..]).unwrap();
        let mut next_line = || stream.next_non_blank_line().unwrap();
        assert_eq!(next_line().unwrap().1.trim_start(), "😀");
        assert_eq!([next_line(), next_line()], [Some((6, "x".into())), None], "{distance}");
    }
}
