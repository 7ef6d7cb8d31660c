use higuma_model::{
    ApplyRejection, Audience, ClusterId, Draft, Kind, Labels, Outcome, Owner, ReencryptedSecret,
    RequestId, Snapshot, SyncBatch, Timestamp, Upstream, WriteOptions,
};
use proptest::prelude::*;

use super::*;
use crate::codec::{self, Command, Encrypt};
use crate::machine::Machine;

fn ring(lines: &[&str]) -> SecretsKeys {
    SecretsKeys::parse(&lines.join("\n")).unwrap()
}

fn key_line() -> String {
    SecretsKeys::generate().1
}

fn secret_key(name: &str) -> Key {
    Key::new(Kind::Secret, "default", name)
}

fn put(random: u64, name: &str, bytes: &[u8]) -> Transaction {
    Transaction {
        id: RequestId { at: Timestamp(1_000), random },
        at: Timestamp(1_000),
        writer: Owner::Global,
        preconditions: vec![],
        checks: vec![],
        operations: vec![Operation::Put(Draft {
            key: secret_key(name),
            audience: Audience::AllZones,
            labels: Labels::new(),
            spec: Spec::Secret(SecretBytes::plain(bytes)),
            status: None,
        })],
        options: WriteOptions::default(),
    }
}

/// Encrypts and encodes a transaction like a proposer.
fn encode_encrypted(
    keys: &SecretsKeys,
    key: SecretsKeyId,
    transaction: &Transaction,
) -> bytes::Bytes {
    let mut transaction = transaction.clone();
    keys.encrypt_all(&mut transaction, key).unwrap();
    codec::encode(&transaction).unwrap()
}

/// Applies a command like a node's state machine.
fn apply(
    machine: &mut Machine,
    index: u64,
    framed: &bytes::Bytes,
) -> Result<Outcome, DecryptError> {
    match codec::decode_command(framed).unwrap() {
        Command::Transaction(mut transaction, _) => {
            machine.decrypt(&mut transaction)?;
            Ok(machine.apply(index, &transaction))
        }
        Command::Encrypt(encrypt) => machine.encrypt(index, &encrypt),
        Command::Compact(_) | Command::Upgrade(_) => unreachable!("not used in these tests"),
    }
}

fn activate_key(machine: &mut Machine, index: u64, key: SecretsKeyId) {
    let replaces = machine.snapshot().encryption().map(|encryption| encryption.key);
    let command = codec::encode_encrypt(&Encrypt { key, replaces, secrets: vec![] }).unwrap();
    assert!(matches!(apply(machine, index, &command), Ok(Outcome::Applied { .. })));
}

fn plaintext<'a>(state: &'a Snapshot, name: &str) -> &'a [u8] {
    &state.get(&secret_key(name)).unwrap().secret().unwrap().bytes
}

#[test]
fn parses_key_ring_without_leaking_keys() {
    let (line_a, line_b) = (key_line(), key_line());
    let digits = &line_a[17..];
    for text in [format!("{line_a}\n{line_b}"), format!("# mine\n\n {line_a} , {line_b} # old\n")] {
        let keys = SecretsKeys::parse(&text).unwrap();
        let ids: Vec<String> = keys.ids().map(|id| id.to_string()).collect();
        assert_eq!(ids, [&line_a[..16], &line_b[..16]]);
        assert!(!format!("{keys:?}").contains(&digits[..8]), "key material leaked");
    }
    let altered =
        format!("{}{}", &line_a[..line_a.len() - 1], if line_a.ends_with('0') { '1' } else { '0' });
    let many: Vec<String> = (0..17).map(|_| key_line()).collect();
    for (text, expected) in [
        (String::new(), "no secrets key found"),
        ("# only a comment".to_owned(), "no secrets key found"),
        (format!("{line_b}\n{digits}"), "invalid secrets key on line 2"),
        (format!("{line_b}\n\n{line_a}0"), "invalid secrets key on line 3"),
        (format!("x{line_a}"), "invalid secrets key on line 1"),
        (altered, "the key on line 1 was altered"),
        (format!("{line_a},{line_a}"), "duplicate secrets key"),
        (many.join("\n"), "more than 16 keys"),
    ] {
        let message = SecretsKeys::parse(&text).unwrap_err().to_string();
        assert!(message.contains(expected), "{message}");
        assert!(!message.contains(&digits[..8]), "key material leaked: {message}");
    }
}

proptest! {
    #[test]
    fn decrypts_only_with_same_resource_and_key(
        bytes in prop::collection::vec(any::<u8>(), 0..300),
        flip in any::<prop::sample::Index>(),
    ) {
        let (line_a, line_b) = (key_line(), key_line());
        let keys = ring(&[&line_a, &line_b]);
        let first = keys.first().unwrap();
        let secret = keys.encrypt(&secret_key("ca"), first, &bytes).unwrap();
        prop_assert_eq!(&*keys.decrypt(&secret_key("ca"), &secret).unwrap(), &bytes[..]);
        let again = keys.encrypt(&secret_key("ca"), first, &bytes).unwrap();
        prop_assert_ne!(&secret, &again, "ciphertexts must differ");

        let corrupt = DecryptError::Corrupt { secret: secret_key("other"), key: first };
        prop_assert_eq!(keys.decrypt(&secret_key("other"), &secret), Err(corrupt));
        let mut flipped = secret.bytes.to_vec();
        *flip.get_mut(&mut flipped) ^= 1;
        let flipped = Ciphertext { key: first, bytes: flipped.into() };
        let corrupt = DecryptError::Corrupt { secret: secret_key("ca"), key: first };
        prop_assert_eq!(keys.decrypt(&secret_key("ca"), &flipped), Err(corrupt.clone()));
        let truncated = Ciphertext { key: first, bytes: secret.bytes[..11].into() };
        prop_assert_eq!(keys.decrypt(&secret_key("ca"), &truncated), Err(corrupt));

        let other = ring(&[&line_b]);
        let no_key = DecryptError::MissingKey { key: first, available: other.ids().collect() };
        prop_assert_eq!(other.decrypt(&secret_key("ca"), &secret), Err(no_key));
    }
}

#[test]
fn missing_key_error_names_key_and_flag() {
    let (line_a, line_b) = (key_line(), key_line());
    let missing = ring(&[&line_a]).first().unwrap();
    let error_for = |keys: SecretsKeys| keys.check(missing).unwrap_err().to_string();
    let message = error_for(SecretsKeys::default());
    assert!(
        message.contains(&line_a[..16]) && message.contains("no secrets key is configured"),
        "{message}"
    );
    assert!(
        message.contains("--secrets-key-file") && message.contains("HIGUMA_SECRETS_KEYS"),
        "{message}"
    );
    assert!(error_for(ring(&[&line_b])).contains(&format!("only has {}", &line_b[..16])));
}

#[test]
fn secrets_are_encrypted_in_log_and_plaintext_in_memory() {
    let keys = ring(&[&key_line()]);
    let key = keys.first().unwrap();
    let mut machine = Machine::new(ClusterId(7)).with_keys(keys.clone());
    activate_key(&mut machine, 1, key);
    assert_eq!(
        machine.snapshot().encryption().unwrap().since,
        Some(0),
        "no secret was ever in plaintext"
    );
    let encoded = encode_encrypted(&keys, key, &put(1, "ca", b"top secret"));
    assert!(!encoded.windows(10).any(|part| part == b"top secret"));
    assert!(
        codec::encode(&put(1, "ca", b"top secret"))
            .unwrap()
            .windows(10)
            .any(|p| p == b"top secret")
    );
    assert_eq!(apply(&mut machine, 2, &encoded), Ok(Outcome::Applied { version: 2 }));
    assert_eq!(plaintext(machine.snapshot(), "ca"), b"top secret");

    // Writing the same plaintext with a new nonce is a no-op.
    let again = encode_encrypted(&keys, key, &put(2, "ca", b"top secret"));
    assert_eq!(apply(&mut machine, 3, &again), Ok(Outcome::Applied { version: 2 }));

    // Without the key the command fails, and the error names the key.
    let mut other = Machine::new(ClusterId(7));
    let command = codec::encode_encrypt(&Encrypt { key, replaces: None, secrets: vec![] }).unwrap();
    let result = apply(&mut other, 1, &command);
    assert_eq!(result, Err(DecryptError::MissingKey { key, available: vec![] }));
}

#[test]
fn transaction_with_wrong_key_is_rejected_and_retryable() {
    let keys = ring(&[&key_line(), &key_line()]);
    let [new, old] = keys.ids().collect::<Vec<_>>()[..] else { panic!("two") };
    let mut machine = Machine::new(ClusterId(7)).with_keys(keys.clone());
    activate_key(&mut machine, 1, old);
    let first = put(1, "ca", b"a");
    apply(&mut machine, 2, &encode_encrypted(&keys, old, &first)).unwrap();
    activate_key(&mut machine, 3, new);
    assert_eq!(
        machine.snapshot().encryption().unwrap().since,
        None,
        "one secret still uses the old key"
    );

    let late = put(2, "ca", b"b");
    for wrong in [codec::encode(&late).unwrap(), encode_encrypted(&keys, old, &late)] {
        let result = apply(&mut machine, 4, &wrong);
        assert!(
            matches!(result, Ok(Outcome::Rejected(ApplyRejection::Stale { .. }))),
            "{result:?}"
        );
        assert_eq!(plaintext(machine.snapshot(), "ca"), b"a");
    }
    let rest = ReencryptedSecret {
        key: secret_key("ca"),
        modified_at: 2,
        encrypted: keys.encrypt(&secret_key("ca"), new, b"a").unwrap(),
    };
    let rest = Encrypt { key: new, replaces: Some(new), secrets: vec![rest] };
    apply(&mut machine, 5, &codec::encode_encrypt(&rest).unwrap()).unwrap();
    assert_eq!(machine.snapshot().encryption().unwrap().since, Some(5));
    apply(&mut machine, 6, &encode_encrypted(&keys, old, &late)).unwrap();
    assert_eq!(
        machine.snapshot().encryption().unwrap().since,
        Some(7),
        "the rejected entry is still in the log"
    );

    let result = apply(&mut machine, 7, &encode_encrypted(&keys, new, &late));
    assert_eq!(result, Ok(Outcome::Applied { version: 7 }), "the same request, under the new key");
    assert_eq!(plaintext(machine.snapshot(), "ca"), b"b");
    // A duplicate returns the original outcome regardless of its key.
    let repeated = apply(&mut machine, 8, &encode_encrypted(&keys, old, &first));
    assert_eq!(repeated, Ok(Outcome::Applied { version: 2 }));
}

#[test]
fn reencryption_keeps_resource_versions() {
    let keys = ring(&[&key_line(), &key_line()]);
    let [new, old] = keys.ids().collect::<Vec<_>>()[..] else { panic!("two") };
    let mut machine = Machine::new(ClusterId(7)).with_keys(keys.clone());
    // Start with plaintext secrets.
    for (index, name) in [(1, "a"), (2, "b")] {
        let plain = codec::encode(&put(index, name, name.as_bytes())).unwrap();
        apply(&mut machine, index, &plain).unwrap();
    }
    let mut index = 2;
    for (key, replaces) in [(old, None), (new, Some(old))] {
        let before = machine.snapshot().clone();
        let reencrypt = |name: &str, modified_at| ReencryptedSecret {
            key: secret_key(name),
            modified_at,
            encrypted: keys.encrypt(&secret_key(name), key, name.as_bytes()).unwrap(),
        };
        // A secret whose `modified_at` does not match is skipped.
        let partial =
            Encrypt { key, replaces, secrets: vec![reencrypt("a", 1), reencrypt("b", 1)] };
        let rest = Encrypt { key, replaces: Some(key), secrets: vec![reencrypt("b", 2)] };
        for (command, is_complete) in [(partial, false), (rest, true)] {
            index += 1;
            let framed = codec::encode_encrypt(&command).unwrap();
            assert!(matches!(apply(&mut machine, index, &framed), Ok(Outcome::Applied { .. })));
            let since = machine.snapshot().encryption().unwrap().since;
            assert_eq!(since, is_complete.then_some(index));
        }
        let after = machine.snapshot();
        assert!(after.secrets().all(|secret| secret.secret().unwrap().key() == Some(key)));
        assert_eq!(after.content_hash(), before.content_hash());
        assert_eq!((plaintext(after, "a"), plaintext(after, "b")), (&b"a"[..], &b"b"[..]));
        assert!(after.changes_since(before.version()).unwrap().upserts.is_empty());
    }
    // A command that expects a previous key is rejected.
    let late = Encrypt { key: old, replaces: None, secrets: vec![] };
    let result = apply(&mut machine, 9, &codec::encode_encrypt(&late).unwrap());
    assert!(matches!(result, Ok(Outcome::Rejected(ApplyRejection::Stale { .. }))));
}

#[test]
fn secret_in_staged_backlog_is_reencrypted_and_decrypted() {
    assert_staged_secret_survives_encryption(None);
}

#[test]
fn secret_in_staged_adoption_is_reencrypted_and_decrypted() {
    assert_staged_secret_survives_encryption(Some(0));
}

fn assert_staged_secret_survives_encryption(adoption_part: Option<u32>) {
    let keys = ring(&[&key_line()]);
    let key = keys.first().unwrap();
    let mut global = Machine::new(ClusterId(7));
    global.apply(1, &put(1, "a", b"data"));
    let part = SyncBatch {
        zone: None,
        position: Upstream { cluster: ClusterId(7), epoch: 1, version: 1 },
        base_version: None,
        upserts: global.snapshot().iter().map(|resource| (**resource).clone()).collect(),
        removed: Vec::new(),
        is_partial: true,
        adoption_part,
    };
    let mut zone = Snapshot::new(ClusterId(8));
    zone.stage(&part, 5);

    zone.encrypt(key, &[], 6);
    assert_eq!(zone.encryption().unwrap().since, None, "the staged secret is in plaintext");
    let encrypted = keys.encrypt(&secret_key("a"), key, b"data").unwrap();
    zone.encrypt(key, &[ReencryptedSecret { key: secret_key("a"), modified_at: 5, encrypted }], 7);
    assert_eq!(zone.encryption().unwrap().since, Some(7));

    // A file holds only the ciphertext.
    let mut contents = Contents::from_snapshot(&zone);
    let stored = crate::proto::SyncBatch::from(&contents.staged[0]);
    contents.staged = vec![stored.try_into().unwrap()];
    keys.decrypt_contents(&mut contents).unwrap();
    let mut restored = Snapshot::from(contents);

    let adoption_part = adoption_part.map(|number| number + 1);
    let last = SyncBatch { upserts: Vec::new(), is_partial: false, adoption_part, ..part };
    restored.stage(&last, 8);
    restored.publish_staged(None, |_| true, 8);
    assert_eq!(plaintext(&restored, "a"), b"data");
}
