//! The numbers of the calls that nodes make to each other over the mesh. They are part of the wire format: a
//! number never gets another meaning. What the rooms below call themselves has lower numbers, or names its own.

/// Hand leadership over: to which node, if to a certain one; and who asked.
pub const SWITCHOVER: u8 = 65;

/// Read your copy of this database, and report its state: its name, and how long that may take in ms.
pub const CHECK: u8 = 66;

/// Change the members: what an operator asked for, and how long that may take in ms; JSON.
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

/// I hand leadership over to you, and this is why.
pub const HAND_OVER: u8 = 80;

/// Who led, and when?
pub const HISTORY: u8 = 81;

/// A question about the backup; JSON. Earlier versions do not know this call.
pub const BACKUP: u8 = 82;

/// Send me the events after this id, 8 bytes big-endian; the answer is postcard. Earlier versions do not know this call.
pub const EVENTS: u8 = 83;

/// Keep these cursors of webhooks, and answer with yours; JSON. Earlier versions do not know this call.
pub const CURSORS: u8 = 84;

/// Send me your report for `/nodes`; JSON. Earlier versions do not know this call.
pub const REPORT: u8 = 85;

/// Here are my standing and the cluster's settings; answer with yours; JSON. Earlier versions do not know this call.
pub const STANDING: u8 = 86;

/// A request about applications; JSON. Earlier versions do not know this call.
pub const APPLICATIONS: u8 = 87;
