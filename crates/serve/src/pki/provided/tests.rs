use std::io::Write as _;
use std::process::{Command, Stdio};
use std::time::Duration;

use super::*;
use crate::pki::Subject;

const DAY: Duration = Duration::from_hours(24);

fn provide(certificates: &str, key: &str) -> Result<ProvidedCa, InvalidCa> {
    let now = time::OffsetDateTime::now_utc().unix_timestamp();
    ProvidedCa::new(certificates.as_bytes(), key.as_bytes(), now)
}

fn openssl(arguments: &str, input: &str) -> String {
    let mut command = Command::new("openssl");
    command.args(arguments.split(' ')).stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut child = command.spawn().expect("openssl is installed");
    child.stdin.take().unwrap().write_all(input.as_bytes()).unwrap();
    let output = child.wait_with_output().unwrap();
    assert!(output.status.success(), "openssl {arguments}");
    String::from_utf8(output.stdout).unwrap()
}

#[test]
fn accepts_pkcs1_and_sec1_keys_and_preserves_root() {
    for ca in [Authority::generate("ec", DAY), Authority::generate_mesh_ca("rsa", Some(2048), DAY)]
    {
        let ca = ca.unwrap();
        let key = openssl("pkey -traditional", &ca.key_pem());
        assert!(!key.contains("BEGIN PRIVATE KEY"));
        let provided = provide(ca.certificate_pem().trim_end(), &key).unwrap();
        assert_eq!(provided.authority.certificate_pem(), ca.certificate_pem());
        assert!(provided.authority.key_matches() && provided.allows_zone_cas);
    }
}

#[test]
fn intermediate_becomes_trust_anchor_that_supports_crls() {
    let root = Authority::generate("root", DAY).unwrap();
    let intermediate = root.subordinate("intermediate", DAY).unwrap();
    for rest in ["", root.certificate_pem()] {
        let chain = format!("{}{rest}", intermediate.certificate_pem());
        let ProvidedCa { authority, allows_zone_cas } =
            provide(&chain, &intermediate.key_pem()).unwrap();
        assert!(!allows_zone_cas, "it has pathlen:0");
        assert!(!authority.certificate_pem().contains(root.certificate_pem()));
        let mut trusted = tempfile::NamedTempFile::new().unwrap();
        write!(trusted, "{}{}", authority.certificate_pem(), authority.sign_crl(&[]).unwrap())
            .unwrap();
        let subject = Subject { common_name: "web".into(), ..Subject::default() };
        let leaf = intermediate.issue(&subject, DAY).unwrap().certificate_pem;
        openssl(&format!("verify -crl_check_all -CAfile {}", trusted.path().display()), &leaf);
    }
}

#[test]
fn rejects_invalid_cas_without_leaking_pem() {
    let ca = Authority::generate("own", DAY).unwrap();
    let (cert, key) = (ca.certificate_pem(), &*ca.key_pem());
    let other = Authority::generate("other", DAY).unwrap();
    let expired = Authority::generate("expired", Duration::ZERO).unwrap();
    let leaf = ca.issue(&Subject::default(), DAY).unwrap();
    let repeated = "req -x509 -key /dev/stdin -subj /OU=a/OU=b -config /dev/null -addext \
        basicConstraints=CA:TRUE";
    for (cert, key, expected) in [
        (&*format!("{cert}{key}"), key, "and nothing else"),
        (&format!("{cert}{}", other.certificate_pem()), key, "signed by the next"),
        (&leaf.certificate_pem, &leaf.key_pem, "CA:TRUE"),
        (expired.certificate_pem(), &expired.key_pem(), " on 20"),
        (&openssl(repeated, key), key, "repeats an attribute"),
        (cert, cert, "PEM private key"),
        (cert, &other.key_pem(), "does not match"),
    ] {
        let message = provide(cert, key).err().expect(expected).to_string();
        assert!(message.contains(expected) && !message.contains("-----"), "{expected}: {message}");
    }
}

#[test]
fn ca_with_a_corrupted_subject_signs_or_is_rejected() {
    let mut params = CertificateParams::default();
    params
        .distinguished_name
        .push(DnType::CommonName, DnValue::PrintableString("name".try_into().unwrap()));
    let ca = Authority::self_signed(KeyPair::generate().unwrap(), params).unwrap();
    let original = pem::parse(ca.certificate_pem()).unwrap().into_contents();
    let text = original.windows(4).rposition(|bytes| bytes == b"name").unwrap();

    let mut accepted = 0;
    // The attribute's OID, and the tag, length and first character of its value.
    for index in text - 5..=text {
        for byte in 0..=u8::MAX {
            let mut der = original.clone();
            der[index] = byte;
            let pem = pem::encode(&pem::Pem::new("CERTIFICATE", der));
            if let Ok(stored) = Authority::from_pem(&pem, &ca.key_pem()) {
                stored.subordinate("zone", DAY).unwrap();
                accepted += 1;
            }
        }
    }
    assert!(accepted > 0);
}
