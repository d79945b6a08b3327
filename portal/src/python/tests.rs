use super::*;

/// Pickles from Python 3.11 with NumPy 2, as base64, each with its text.
const PICKLES: [(&str, &str); 7] = [
    (
        "gAWVNQAAAAAAAAB9lCiMAWGUXZQoSwFK/v///00sAYoGAAAAAAABRz/gAAAAAAAAZYwBYpROiIwCw6mUh5R1Lg==",
        r#"{"a": [1, -2, 300, 1099511627776, 0.5], "b": (None, True, "é")}"#,
    ),
    (
        "gAWVZgAAAAAAAACMFm51bXB5Ll9jb3JlLm11bHRpYXJyYXmUjAZzY2FsYXKUk5SMBW51bXB5lIwFZHR5cGWUk5SM\
         AmY0lImIh5RSlChLA4wBPJROTk5K/////0r/////SwB0lGJDBM3MzD2UhpRSlC4=",
        "0.1",
    ),
    (
        "gAWVhAAAAAAAAACME251bXB5Ll9jb3JlLm51bWVyaWOUjAtfZnJvbWJ1ZmZlcpSTlCiWEAAAAAAAAAABAAAAAAAA\
         AP7/////////lIwFbnVtcHmUjAVkdHlwZZSTlIwCaTiUiYiHlFKUKEsDjAE8lE5OTkr/////Sv////9LAHSUYksC\
         hZSMAUOUdJRSlC4=",
        "[1, -2]",
    ),
    (
        "gAWVpgAAAAAAAACME251bXB5Ll9jb3JlLm51bWVyaWOUjAtfZnJvbWJ1ZmZlcpSTlCiWMAAAAAAAAAAAAAAAAAAA\
         AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAACUjAVudW1weZSMBWR0eXBllJOUjAJmOJSJ\
         iIeUUpQoSwOMATyUTk5OSv////9K/////0sAdJRiSwJLA4aUjAFDlHSUUpQu",
        "<ndarray of shape (2, 3)>",
    ),
    (
        "gAWVQAAAAAAAAACMG3lhcmR3b3JrLl9mdW5jdGlvbi5fcGlja2xlc5SMCndpdGhfbm90ZXOUk5RLB4wCaWSUXZSM\
         AXeUYYeUUpQu",
        "7",
    ),
    ("gAWVIQAAAAAAAACMB2RlY2ltYWyUjAdEZWNpbWFslJOUjAMwLjGUhZRSlC4=", r#"Decimal("0.1")"#),
    // A list that contains itself.
    ("gAWVBgAAAAAAAABdlGgAYS4=", "[[[[[[[[[…]]]]]]]]]"),
];

fn decode(base64: &str) -> Vec<u8> {
    data_encoding::BASE64.decode(base64.as_bytes()).unwrap()
}

#[test]
fn a_pickle_is_printed_like_its_value() {
    for (base64, expected) in PICKLES {
        assert_eq!(repr::describe(&decode(base64)), expected);
    }
}

#[test]
fn a_damaged_pickle_has_a_text() {
    for pickle in PICKLES.map(|(base64, _)| decode(base64)) {
        for position in 0..pickle.len() {
            assert!(repr::describe(&pickle[..position]).starts_with("<a Python object of"));
            for byte in [0, b'(', b'0', b'R', b'b', b'e', b'h', 0x94, 0xff] {
                let mut damaged = pickle.clone();
                damaged[position] = byte;
                assert!(repr::describe(&damaged).len() < 5_000);
            }
        }
    }
}

#[test]
fn a_list_that_contains_itself_many_times_has_a_short_text() {
    let pickle = [&b"]\x94("[..], &b"h\x00".repeat(1_000), b"e."].concat();
    assert!(repr::describe(&pickle).len() < 5_000);
}

#[test]
fn records_have_values_and_errors_and_may_be_cut_off() {
    let record = |kind: u8, position: u64, size: u64, payload: &[u8]| {
        [&[kind][..], &position.to_le_bytes(), &size.to_le_bytes(), payload].concat()
    };
    let failure = b"\x8c\x03badC\x00\x86.";
    let file = [record(1, 6, 3, b"K\x24."), record(2, 7, 9, failure), record(1, 8, 1 << 20, b"B")];
    let expected =
        [(6, Ok("36".into())), (7, Err("bad".into())), (8, Ok("<a Python object of 1MiB>".into()))];
    let file = file.concat();
    let records = map_records::parse(&file).map(|record| (record.position, record.outcome()));
    assert_eq!(Vec::from_iter(records), expected);
    // A node that has crashed leaves zeros.
    assert_eq!(map_records::parse(&[0; 40]).count(), 0);
}

#[test]
fn a_scoring_result_has_no_type_tags_and_no_base64() {
    let old_number = format!(r#"{{"$pickle":"{}"}}"#, PICKLES[1].0);
    for (stored, expected) in [
        (old_number.as_str(), "0.1"),
        (r#"{"z":{"$float32":0.5},"a":{"$int64":[1,2]}}"#, r#"{"z": 0.5, "a": [1, 2]}"#),
        (r#"{"$tuple":[{"$float":"nan"},"\u00e9,]",[]]}"#, r#"[nan, "é,]", []]"#),
        (r#"{"$text":"Decimal('0.10')","$pickle":"gAWV"}"#, "Decimal('0.10')"),
        (r#"{"$value":{"$str_":"good"},"$notes":"gAWV"}"#, "good"),
        (r#"{"$float32":[0.10000000149011612]}"#, "[0.1]"),
        (r#"{"$price":3}"#, r#"{"$price": 3}"#),
        (r#"{"p":{"$int8":3},"$pickle":"Yw=="}"#, r#"{"p": 3}"#),
    ] {
        assert_eq!(score_lines::result(stored), expected);
    }
    assert_eq!([r#"[7,"eJw=","a"]"#, r#"[7,"eJw="]"#].map(score_lines::item), ["a", ""]);
}

#[test]
fn only_the_command_of_the_sdk_makes_a_function_job() {
    let job = |script: &str| {
        let labels = serde_json::json!({"yard-map-items": "40", "yard-map-batch": "3"});
        let command = ["/bin/sh", "-c", script, "map.zip", "python3"];
        FunctionJob::of(&serde_json::json!({"command": command, "labels": labels}).to_string())
    };
    assert_eq!(job("unzip $0"), None);
    let map = job(r#"exec "$1" "$YARD_CODE_DIR/.yard-attached/$0""#).unwrap();
    assert_eq!(job(r#"exec python3 "$YARD_CODE_DIR/.yard-attached/map.zip""#), Some(map));
    assert_eq!(job(r#"exec python3 "$YARD_CODE_DIR/.yard-attached/own.zip""#), None);
    let items = [2, 13].map(|task| format_items(map.items_of(task).unwrap()));
    assert_eq!(items, ["items[6:9]", "items[39]"]);
}
