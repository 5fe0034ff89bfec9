//! Multi-part MIME messages (RFC 2046), as written by cloud-init's `make-mime`.

use mail_parser::{DecodeProblems, Encoding, MessageParser, MessagePart, PartFlags, PartKind};
use zeroize::Zeroizing;

use crate::sources::unpack_error::UnpackError;
use crate::sources::{MAX_SOURCE_BYTES, SecretBytes};

/// Most parts of a message.
const MAX_PARTS: usize = 64;

/// Returns the content type in lower case and the decoded bytes of each part. Parts that only contain other parts are
/// left out.
pub fn split_mime_parts(bytes: &[u8]) -> Result<Vec<(String, SecretBytes)>, UnpackError> {
    if bytes.len() > MAX_SOURCE_BYTES {
        return Err(UnpackError::TooLong(bytes.len()));
    }
    let message = MessageParser::new().parse(bytes).ok_or(UnpackError::Mime)?;
    // Without an empty line, the settings would pass for headers.
    if message.root_part().flags().contains(PartFlags::NO_BLANK_LINE) {
        return Err(UnpackError::Mime);
    }
    if message.parts().len() > MAX_PARTS {
        return Err(UnpackError::TooManyParts { count: message.parts().len(), max: MAX_PARTS });
    }
    let mut out = Vec::new();
    let mut total = 0;
    for part in message.parts() {
        match part.kind() {
            PartKind::Message(_) => return Err(UnpackError::NestedMessage),
            PartKind::Multipart => continue,
            PartKind::Text | PartKind::Html | PartKind::Binary | PartKind::InlineBinary => {}
        }
        let body = decode_body(&part).ok_or(UnpackError::TransferEncoding(out.len() + 1))?;
        total += body.len();
        if total > MAX_SOURCE_BYTES {
            return Err(UnpackError::PartsTooLong);
        }
        out.push((read_content_type(&part), body));
    }
    if out.is_empty() { Err(UnpackError::NoParts) } else { Ok(out) }
}

/// Returns nothing if the part is cut off, or its base64 is damaged. Text is converted to UTF-8.
fn decode_body(part: &MessagePart<'_>) -> Option<SecretBytes> {
    let (body, problems) = match part.text_checked() {
        Some((text, problems)) => (text.into_owned().into_bytes(), problems),
        None => {
            let (bytes, problems) = part.decoded_checked();
            (bytes.into_owned(), problems)
        }
    };
    let body = Zeroizing::new(body);
    let is_cut = part.flags().intersects(PartFlags::MISSING_DELIMITER | PartFlags::LIMIT_REACHED);
    // In quoted-printable, a `=` that begins no escape stands for itself, as it does for cloud-init.
    let is_damaged =
        part.encoding() == Encoding::Base64 && problems.contains(DecodeProblems::MALFORMED_TRANSFER_ENCODING);
    (!is_cut && !is_damaged).then_some(body)
}

fn read_content_type(part: &MessagePart<'_>) -> String {
    let Some(kind) = part.content_type() else { return "text/plain".to_owned() };
    let name = format!("{}/{}", kind.ctype(), kind.subtype().unwrap_or_default());
    name.chars().filter(|c| c.is_ascii_graphic()).take(60).collect::<String>().to_ascii_lowercase()
}

#[cfg(test)]
mod tests {
    use crate::sources::mime::*;

    fn split(encoding: &str, rest: &str) -> Result<Vec<u8>, UnpackError> {
        let text = format!(
            "Content-Type: multipart/mixed; boundary=b\n\n--b\nContent-Transfer-Encoding: {encoding}\n\n{rest}"
        );
        split_mime_parts(text.as_bytes()).map(|parts| parts[0].1.to_vec())
    }

    #[test]
    fn quoted_printable_keeps_a_sign_that_begins_no_escape() {
        assert_eq!(split("quoted-printable", "role=\"init\" a=3Db\n--b--\n").unwrap(), b"role=\"init\" a=b");
    }

    #[test]
    fn damaged_or_cut_message_is_refused() {
        assert_eq!(split("base64", "a3Vi*ZQ==\n--b--\n"), Err(UnpackError::TransferEncoding(1)));
        assert_eq!(split("7bit", "#cloud-config\nhostname: a"), Err(UnpackError::TransferEncoding(1)));
        let only_headers = b"Content-Type: text/cloud-config\n#cloud-config\nhostname: a\n";
        assert_eq!(split_mime_parts(only_headers), Err(UnpackError::Mime));
    }
}
