use std::collections::BTreeMap;

use serde::Deserialize;
use serde_saphyr::Spanned;

use super::{Reader, erase};

#[derive(Debug, PartialEq, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Shape {
    Dot,
    Circle(f64),
    Line(i8, i8),
    Square { side: u8 },
}

#[derive(Debug, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
struct Sample {
    name: Spanned<String>,
    port: Option<u16>,
    address: Option<std::net::IpAddr>,
    #[serde(default)]
    shapes: Vec<Shape>,
    #[serde(default)]
    others: BTreeMap<String, serde_json::Value>,
}

fn through_trait_objects(text: &str) -> Result<Sample, serde_saphyr::Error> {
    let mut value = None;
    serde_saphyr::with_deserializer_from_str(text, |parser| {
        erase(parser, &mut |source| {
            value = Some(Sample::deserialize(Reader(source))?);
            Ok(())
        })
    })?;
    Ok(value.unwrap())
}

#[test]
fn values_are_those_of_the_parser_itself() {
    let text = "name: 007\nport: 80\naddress: ::1\nothers: {a: [1, -1, 0.5, true, ~, x]}\n\
                shapes: [dot, {circle: 1.5}, {line: [-1, 2]}, {square: {side: 3}}]\n";
    assert_eq!(through_trait_objects(text).unwrap(), serde_saphyr::from_str(text).unwrap());
}

#[test]
fn errors_have_the_same_text_and_line_as_those_of_the_parser_itself() {
    let mistakes = [
        "port: 65536",
        "port: [1]",
        "prot: 1",
        "name: b",
        "address: nowhere",
        "shapes: [dott]",
        "shapes: [{square: {}}]",
        "shapes: {",
        "others: {a: *nothing}",
    ];
    for text in mistakes.map(|mistake| format!("name: a\n{mistake}\n")) {
        let direct = serde_saphyr::from_str::<Sample>(&text).unwrap_err();
        let erased = through_trait_objects(&text).unwrap_err();
        assert_eq!(erased.to_string(), direct.to_string(), "{text}");
        assert_eq!(erased.location(), direct.location(), "{text}");
    }
}
