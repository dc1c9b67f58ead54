//! Prints a plan, and asks whether it may be carried out.

use std::io::{BufRead, IsTerminal};

use crate::output::print;
use crate::{Exit, Failure};
use litefs_py_applications::Error;
use litefs_py_base::text::printable;
use litefs_py_guard::{GuardError, Options};

/// An error or the end of the input gives an empty answer.
fn answer_to(question: &str) -> Result<String, Failure> {
    print(question)?;
    let mut answer = String::new();
    let _ = std::io::stdin().lock().read_line(&mut answer);
    print(if answer.ends_with('\n') { "" } else { "\n" })?;
    Ok(answer.trim().to_lowercase())
}

/// Asks a question that has no as its default.
pub fn ask(question: &str) -> Result<bool, Failure> {
    Ok(["y", "yes"].contains(&answer_to(&format!("{question} [y/N] "))?.as_str()))
}

/// Asks about the paths for which a plan has failed, and adds the answers to the options. Returns the error if it is about
/// something else, or if nobody decides.
pub fn decide(error: Error, given: &mut Options, is_agreed: bool) -> Result<(), Failure> {
    let Error::Guard(GuardError::Undecided { writer, paths }) = &error else {
        return Err(error.into());
    };
    if is_agreed || !std::io::stdin().is_terminal() {
        return Err(error.into());
    }
    for path in paths {
        let name = path.to_string_lossy();
        let question = format!(
            "{writer} can write to {}. Replicate it, or leave it on each machine? [r/l] ",
            printable(&name)
        );
        match answer_to(&question)?.as_str() {
            "r" | "replicate" => given.replicate.push(path.clone()),
            "l" | "leave" | "local" => given.local.push(path.clone()),
            _ => return Err(error.into()),
        }
    }
    Ok(())
}

/// Prints the plan, and fails unless the user agrees.
pub fn confirm(plan: &str, is_agreed: bool) -> Result<(), Failure> {
    if is_agreed { print(plan) } else { ask_to_confirm(plan) }
}

pub fn ask_to_confirm(plan: &str) -> Result<(), Failure> {
    print(plan)?;
    if ask("Continue?")? {
        return Ok(());
    }
    Err(Failure::new(Exit::Usage, "nothing was changed; answer yes, or give --yes"))
}
