//! Parses the name of an engine, the part that replicates, on the command line.

use clap::builder::{PossibleValue, PossibleValuesParser, TypedValueParser};

use litefs_py_config::EngineKind;

pub fn parser() -> impl TypedValueParser<Value = EngineKind> {
    let names = [
        PossibleValue::new("embedded").help("The built-in engine"),
        PossibleValue::new("litefs").help("LiteFS, run by the daemon"),
    ];
    let engine =
        |name: String| if name == "litefs" { EngineKind::Litefs } else { EngineKind::Embedded };
    PossibleValuesParser::new(names).map(engine)
}
