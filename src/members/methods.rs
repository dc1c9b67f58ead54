//! The method numbers of the calls that `members` and `node` answer. They are part of the wire format, so a number
//! never gets another meaning. `raft`, `commit` and `litefs` define their own numbers.

/// Hand the leadership over. The request has the chosen node, if any, and who asked.
pub const SWITCHOVER: u8 = 65;

/// Check your copy of a database. The request has its name and a timeout in ms.
pub const CHECK: u8 = 66;

/// Carry out an operator's request about the members. The request is JSON, and includes a timeout in ms.
pub const ADMINISTER: u8 = 67;

/// Which certificate do you show, and which CAs do you trust?
pub const IDENTITY: u8 = 68;

/// You were removed from the cluster.
pub const LEAVE: u8 = 69;

/// Sign this request: my certificate expires soon.
pub const RENEW: u8 = 70;

/// A node wants to join: its request, JSON.
pub const JOIN: u8 = 71;

/// Send me this page: mine is damaged; JSON.
pub const PAGE: u8 = 72;

/// I can be reached at this address. Earlier versions do not know this call.
pub const HERE: u8 = 73;

/// Why do changes of the members wait? The answer is postcard. Earlier versions do not know this call.
pub const WAITING: u8 = 74;

/// I hand leadership over to you, and this is why.
pub const HAND_OVER: u8 = 80;

/// Who led, and when?
pub const HISTORY: u8 = 81;

/// A question about the backup; JSON. Earlier versions do not know this call.
pub const BACKUP: u8 = 82;

/// Send me the events after this id, 8 bytes big-endian; the answer is postcard. Earlier versions do not know this
/// call.
pub const EVENTS: u8 = 83;

/// Keep these cursors of webhooks, and answer with yours; JSON. Earlier versions do not know this call.
pub const CURSORS: u8 = 84;

/// Send me your report for `/nodes`; JSON. Earlier versions do not know this call.
pub const REPORT: u8 = 85;

/// Here are my standing and the cluster's settings; answer with yours; JSON. Earlier versions do not know this call.
pub const STANDING: u8 = 86;

/// A request about applications; JSON. Earlier versions do not know this call.
pub const APPLICATIONS: u8 = 87;

/// Are you ready, and which blocks do you lack? JSON. Earlier versions do not know this call.
pub const CONDITION: u8 = 88;
