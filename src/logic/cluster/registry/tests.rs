use super::*;
use crate::cluster::RootCertificate;

const SECRET: [u8; 32] = [7; 32];
const KEY: [u8; 32] = [9; 32];

fn token(id: &str, expires: u64) -> Change {
    Change::CreateToken {
        id: id.into(),
        secret_sha256: SECRET,
        expires,
        role: IntendedRole::Voter,
        now: 1000,
    }
}

fn admit(token: &str, node: u64, name: &str, now: u64) -> Change {
    Change::Admit {
        token: token.into(),
        key_sha256: KEY,
        node: NodeId(node),
        name: name.into(),
        address: "h:1".into(),
        now,
    }
}

fn register(node: u64, name: &str, part: IntendedRole) -> Change {
    let record = Node { name: name.into(), address: "h:1".into(), role: part };
    Change::Register { node: NodeId(node), record }
}

#[test]
fn a_token_lets_one_node_in() {
    let mut registry = Registry::default();
    assert_eq!(registry.change(&admit("a", 4, "n4", 1000)), Err(ChangeRefusal::TokenUnknown));
    registry.change(&token("a", 1100)).unwrap();
    assert_eq!(registry.change(&token("a", 1200)), Err(ChangeRefusal::TokenExists));
    let before = registry.clone();
    assert_eq!(registry.change(&admit("a", 4, "n4", 1100)), Err(ChangeRefusal::TokenExpired));
    assert_eq!(registry, before, "a refused change changes nothing");
    registry.change(&admit("a", 4, "n4", 1099)).unwrap();
    assert_eq!(registry.intended_role(NodeId(4)), Some(IntendedRole::Voter));
    let used = TokenState::Used { node: NodeId(4), key_sha256: KEY };
    assert_eq!(registry.tokens()["a"].state, used);
    assert_eq!(registry.change(&admit("a", 5, "n5", 1099)), Err(ChangeRefusal::TokenUsed));
    assert_eq!(
        registry.change(&Change::RevokeToken { id: "a".into() }),
        Err(ChangeRefusal::TokenUsed)
    );
}

#[test]
fn a_revoked_token_lets_nobody_in() {
    let mut registry = Registry::default();
    registry.change(&token("a", 1100)).unwrap();
    registry.change(&Change::RevokeToken { id: "a".into() }).unwrap();
    registry.change(&Change::RevokeToken { id: "a".into() }).unwrap();
    assert_eq!(registry.change(&admit("a", 4, "n4", 1000)), Err(ChangeRefusal::TokenRevoked));
    let unknown = registry.change(&Change::RevokeToken { id: "b".into() });
    assert_eq!(unknown, Err(ChangeRefusal::TokenUnknown));
}

#[test]
fn names_and_numbers_are_given_once() {
    let mut registry = Registry::default();
    for id in ["a", "b", "c", "d"] {
        registry.change(&token(id, 1100)).unwrap();
    }
    registry.change(&admit("a", 4, "n4", 1000)).unwrap();
    assert_eq!(registry.change(&admit("b", 5, "N4", 1000)), Err(ChangeRefusal::NameTaken));
    assert_eq!(registry.change(&admit("b", 4, "n5", 1000)), Err(ChangeRefusal::NumberTaken));
    // A token stays unused if the join was refused.
    registry.change(&admit("b", 5, "n5", 1000)).unwrap();
    registry.change(&register(5, "n5", IntendedRole::Removed)).unwrap();
    assert_eq!(
        registry.change(&register(5, "n5", IntendedRole::Voter)),
        Err(ChangeRefusal::NumberTaken)
    );
    // The name can be used again, but the number cannot.
    registry.change(&admit("c", 6, "n5", 1000)).unwrap();
    assert_eq!(registry.change(&admit("d", 5, "n9", 1000)), Err(ChangeRefusal::NumberTaken));
    assert_eq!(registry.next_number(&BTreeSet::from([NodeId(2)])), NodeId(7));
    assert_eq!(registry.next_number(&BTreeSet::from([NodeId(20)])), NodeId(21));
}

#[test]
fn expired_tokens_are_forgotten_and_the_number_of_tokens_is_limited() {
    let mut registry = Registry::default();
    registry.change(&token("old", 1100)).unwrap();
    for number in 1..TOKENS_MAX {
        registry.change(&token(&number.to_string(), 5000)).unwrap();
    }
    assert_eq!(registry.change(&token("more", 5000)), Err(ChangeRefusal::TooManyTokens));
    let Change::CreateToken { id, secret_sha256, expires, role: part, .. } = token("more", 5000)
    else {
        unreachable!()
    };
    let now = 1100 + TOKEN_RETENTION_SECS;
    registry.change(&Change::CreateToken { id, secret_sha256, expires, role: part, now }).unwrap();
    assert!(!registry.tokens().contains_key("old"));
}

#[test]
fn both_authorities_are_trusted_during_a_rotation() {
    use crate::cluster::Rotation;
    let root = |name: &str| RootCertificate {
        certificate_pem: format!("{name}\n"),
        key_pem: "secret".into(),
    };
    let mut authority = Authority { signs: root("one"), rotation: None };
    assert_eq!(authority.trusted_pem(), "one\n");
    authority.rotation = Some(Rotation::Spreading { next: root("two") });
    assert_eq!(authority.trusted_pem(), "one\ntwo\n");
    let old_pem = "one\n".into();
    let authority =
        Authority { signs: root("two"), rotation: Some(Rotation::Renewing { old_pem }) };
    assert_eq!(authority.trusted_pem(), "two\none\n");
    assert!(!format!("{authority:?}").contains("secret"));
}
