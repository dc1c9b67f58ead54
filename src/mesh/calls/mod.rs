//! Remote procedure calls, many at once over one connection. The node that connected is always the [`caller`], and the
//! other is the [`server`]. [`wire`] has the format of their messages.

pub mod caller;
pub mod server;
pub mod wire;
