//! Decodes request parameters from query strings, forms and multipart forms (`multipart/form-data`,
//! as sent by `curl -F` and some desktop clients), as Go's `net/http` does.

use bytes::Bytes;

use crate::error::ApiError;

/// The encoding of the parameters in a request body.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Form {
    /// A URL-encoded form, such as `a=b&c=d`.
    UrlEncoded,
    /// A `multipart/form-data` form, with the boundary that separates its parts.
    Multipart(String),
}

impl Form {
    /// Returns the form encoding that a `Content-Type` declares, if any. Fails for a multipart form
    /// without a boundary.
    pub(crate) fn from_content_type(content_type: &str) -> Result<Option<Self>, ApiError> {
        let media = content_type.split(';').next().unwrap_or("").trim();
        if media.eq_ignore_ascii_case("application/x-www-form-urlencoded") {
            return Ok(Some(Self::UrlEncoded));
        }
        if !media.eq_ignore_ascii_case("multipart/form-data") {
            return Ok(None);
        }
        let boundary = multer::parse_boundary(content_type)
            .map_err(|_| ApiError::bad_data("no multipart boundary param in Content-Type"))?;
        Ok(Some(Self::Multipart(boundary)))
    }
}

/// Decodes `a=b&c=d` as Go does: `+` is a space, `%xx` a byte, `;` is not a separator but an error.
pub(crate) fn decode_form(text: &[u8], into: &mut Vec<(String, String)>) -> Result<(), ApiError> {
    for pair in text.split(|b| *b == b'&').filter(|pair| !pair.is_empty()) {
        if pair.contains(&b';') {
            return Err(ApiError::bad_data(
                "error parsing form values: invalid semicolon separator in query",
            ));
        }
        let separator = pair.iter().position(|b| *b == b'=').unwrap_or(pair.len());
        let name = percent_decode(&pair[..separator])?;
        let value = percent_decode(pair.get(separator + 1..).unwrap_or(&[]))?;
        into.push((name, value));
    }
    Ok(())
}

/// Decodes a multipart form. Files and parts without a name are ignored.
pub(crate) async fn decode_multipart(
    body: Bytes,
    boundary: String,
    into: &mut Vec<(String, String)>,
) -> Result<(), ApiError> {
    let to_api_error =
        |error: multer::Error| ApiError::bad_data(format!("error parsing multipart form: {error}"));
    let whole = futures::stream::once(async move { Ok::<_, !>(body) });
    let mut parts = multer::Multipart::new(whole, boundary);
    while let Some(part) = parts.next_field().await.map_err(to_api_error)? {
        let is_file = part.file_name().is_some_and(|name| !name.is_empty());
        let name = part.name().unwrap_or("").to_owned();
        let value = part.bytes().await.map_err(to_api_error)?;
        if !is_file && !name.is_empty() {
            into.push((name, into_utf8_string(value.to_vec())?));
        }
    }
    Ok(())
}

fn percent_decode(text: &[u8]) -> Result<String, ApiError> {
    let hex = |b: u8| char::from(b).to_digit(16).map(|digit| digit as u8);
    let mut out = Vec::with_capacity(text.len());
    let mut index = 0;

    while index < text.len() {
        match text[index] {
            b'%' => {
                let high = text.get(index + 1).copied().and_then(hex);
                let low = text.get(index + 2).copied().and_then(hex);
                let (Some(high), Some(low)) = (high, low) else {
                    let shown = String::from_utf8_lossy(&text[index..text.len().min(index + 3)])
                        .into_owned();
                    let message =
                        format!("error parsing form values: invalid URL escape {shown:?}");
                    return Err(ApiError::bad_data(message));
                };
                out.push(high << 4 | low);
                index += 3;
            }
            b'+' => {
                out.push(b' ');
                index += 1;
            }
            byte => {
                out.push(byte);
                index += 1;
            }
        }
    }

    into_utf8_string(out)
}

fn into_utf8_string(bytes: Vec<u8>) -> Result<String, ApiError> {
    String::from_utf8(bytes)
        .map_err(|_| ApiError::bad_data("error parsing form values: not valid UTF-8"))
}

#[cfg(test)]
mod tests {
    use super::*;

    type Pairs = Vec<(String, String)>;

    fn to_owned_string_pairs(pairs: &[(&str, &str)]) -> Pairs {
        pairs
            .iter()
            .map(|(name, value)| ((*name).to_owned(), (*value).to_owned()))
            .collect()
    }

    #[test]
    fn forms_decode_as_in_go() {
        let decode = |text: &str| {
            let mut pairs = Vec::new();
            let result = decode_form(text.as_bytes(), &mut pairs);
            result.map(|()| pairs).map_err(|e| e.message)
        };
        let decoded = decode("query=a%2Bb+c&match[]=x&match%5B%5D=%C3%A9&&empty&n=").unwrap();
        assert_eq!(
            decoded,
            to_owned_string_pairs(&[
                ("query", "a+b c"),
                ("match[]", "x"),
                ("match[]", "é"),
                ("empty", ""),
                ("n", "")
            ])
        );
        assert!(
            decode("a=%zz")
                .unwrap_err()
                .contains("invalid URL escape \"%zz\"")
        );
        assert!(decode("a=%2").unwrap_err().contains("invalid URL escape"));
        assert!(decode("a=1;b=2").unwrap_err().contains("semicolon"));
        assert!(decode("a=%ff").unwrap_err().contains("UTF-8"));
    }

    async fn parse_multipart_form_fields(body: &str) -> Result<Pairs, String> {
        let mut pairs = Vec::new();
        let body = Bytes::from(body.to_owned());
        decode_multipart(body, "x".into(), &mut pairs)
            .await
            .map(|()| pairs)
            .map_err(|e| e.message)
    }

    #[tokio::test]
    async fn multipart_fields_are_parameters_and_files_are_ignored() {
        let part = |head: &str, value: &str| {
            format!("--x\r\nContent-Disposition: form-data; {head}\r\n\r\n{value}\r\n")
        };
        let body = [
            part("name=\"query\"", "up{a=\"b\"}\n+ 1"),
            part("name=\"match[]\"", "é"),
            part("name=\"file\"; filename=\"a.txt\"", "\u{fffd}"),
            part("title=\"nothing\"", "x"),
            "--x--\r\n".to_owned(),
        ]
        .concat();

        assert_eq!(
            parse_multipart_form_fields(&body).await.unwrap(),
            to_owned_string_pairs(&[("query", "up{a=\"b\"}\n+ 1"), ("match[]", "é")])
        );
        for bad in [
            "",
            "--x\r\n",
            "--x\r\nContent-Disposition: form-data; name=\"a\"\r\n\r\nno end",
        ] {
            assert!(
                parse_multipart_form_fields(bad)
                    .await
                    .unwrap_err()
                    .starts_with("error parsing multipart form: "),
                "{bad}"
            );
        }
    }

    #[test]
    fn form_encoding_is_detected_from_content_type() {
        let detect = |media: &str| Form::from_content_type(media).map_err(|e| e.message);
        assert_eq!(
            detect("Application/X-WWW-Form-urlencoded; charset=utf-8"),
            Ok(Some(Form::UrlEncoded))
        );
        assert_eq!(
            detect("multipart/form-data; boundary=\"a b\""),
            Ok(Some(Form::Multipart("a b".into())))
        );
        assert_eq!(detect("application/json"), Ok(None));
        assert!(
            detect("multipart/form-data")
                .unwrap_err()
                .contains("no multipart boundary")
        );
    }
}
