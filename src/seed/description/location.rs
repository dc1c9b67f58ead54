//! Where a value stands in the text of a description.

use serde_saphyr::Spanned;

pub type LineAndColumn = (u64, u64);

pub fn location_of<T>(value: &Spanned<T>) -> LineAndColumn {
    (value.referenced.line(), value.referenced.column())
}
