//! The result of a trait method that takes a while.

use std::pin::Pin;

/// A boxed future, because a trait object cannot have `async` methods.
pub type BoxedFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;
