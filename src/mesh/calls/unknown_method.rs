//! The answer of a node that does not know a method: it runs another release or engine.
//!
//! A failed call is answered with a text. These words are part of the wire format, so
//! that the caller can tell it from other failures.

use crate::HandlerError;

/// What a node answers to a call of a method that it does not know.
#[must_use]
pub fn unknown_method(method: u8) -> String {
    HandlerError::UnknownMethod(method).to_string()
}

/// Whether a node answered that it does not know this method. A reason may follow after a colon.
pub fn is_unknown_method(answer: &str, method: u8) -> bool {
    let rest = answer.strip_prefix(&unknown_method(method));
    rest.is_some_and(|rest| rest.is_empty() || rest.starts_with(':'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_answer_about_this_method_is_recognised() {
        assert!(is_unknown_method("there is no method 68", 68));
        assert!(is_unknown_method("there is no method 74: the engine is embedded", 74));
        assert!(!is_unknown_method("there is no method 68", 6));
        assert!(!is_unknown_method("there is no method 6", 68));
        assert!(!is_unknown_method("no quorum answered, whatever the method", 68));
    }
}
