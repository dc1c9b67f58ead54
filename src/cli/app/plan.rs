//! Prints a plan, and asks whether it may be carried out.

use std::io::BufRead;

use crate::output::print;
use crate::{Exit, Failure};

/// Asks a question that has no as its default.
pub fn ask(question: &str) -> Result<bool, Failure> {
    print(&format!("{question} [y/N] "))?;
    let mut answer = String::new();
    // An error or the end of the input is no agreement.
    let _ = std::io::stdin().lock().read_line(&mut answer);
    print(if answer.ends_with('\n') { "" } else { "\n" })?;
    Ok(["y", "yes"].contains(&answer.trim().to_lowercase().as_str()))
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
