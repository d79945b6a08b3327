//! Finds the training loss in a log line, as in `loss=0.31`, `'loss': '0.31'` or `Loss 0.31`.

use super::line::is_evaluation_word;
use minicbor::{Decode, Encode};

/// The longest text of a loss.
const VALUE_BYTES_MAX: usize = 32;

/// A training loss.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub(crate) struct Loss {
    /// The number, as the log shows it.
    #[n(0)]
    pub(crate) text: String,
    /// Whether its name is `loss` alone.
    #[n(1)]
    has_plain_name: bool,
}

impl Loss {
    /// Whether this is a newer value of `known`. After `loss`, a name such as `train_loss` is a
    /// summary of the whole run.
    pub(super) fn may_replace(&self, known: &Loss) -> bool {
        self.has_plain_name || !known.has_plain_name
    }
}

/// The first loss in the line that is certainly of training, and no part of a sum of losses.
pub(super) fn find(line: &str) -> Option<Loss> {
    if !line.contains("oss") {
        return None;
    }
    let is_name_part = |letter: char| letter.is_ascii_alphanumeric() || "_/".contains(letter);
    let mut follows_evaluation = false;
    let mut previous_name = String::new();
    let plain_line = anstream::adapter::strip_str(line).to_string();
    let mut rest = plain_line.as_str();
    while let Some(start) = rest.find(is_name_part) {
        rest = &rest[start..];
        let (name, after) = rest.split_at(rest.find(|it| !is_name_part(it)).unwrap_or(rest.len()));
        let name = name.to_ascii_lowercase();
        let is_training_loss = match name.replace('/', "_").as_str() {
            "loss" | "loss_step" => !follows_evaluation || previous_name.starts_with("train"),
            "train_loss" | "train_loss_step" | "training_loss" | "loss_train" | "step_loss" => true,
            _ => false,
        };
        if let Some(text) = leading_value(after).filter(|_| is_training_loss) {
            return Some(Loss { text: text.into(), has_plain_name: name == "loss" });
        }
        follows_evaluation |= is_evaluation_word(&name) || name == "best";
        previous_name = name;
        rest = after;
    }
    None
}

/// The number after a name. A bare integer is a count, as in `loss 3 of 4`.
fn leading_value(after_name: &str) -> Option<&str> {
    let text = after_name.trim_start_matches([' ', '\t', ':', '=', '\'', '"']);
    let has_sign = after_name[..after_name.len() - text.len()].contains([':', '=']);
    let is_value_part = |letter: char| letter.is_ascii_alphanumeric() || ".+-".contains(letter);
    let (value, rest) = text.split_at(text.find(|it| !is_value_part(it)).unwrap_or(text.len()));
    let value = value.trim_end_matches('.');
    let is_count = !has_sign && value.bytes().all(|byte| byte.is_ascii_digit());
    let is_number = value.len() <= VALUE_BYTES_MAX && value.parse::<f64>().is_ok();
    (is_number && !is_count && !rest.starts_with('%')).then_some(value)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_loss_of_training_is_found() {
        for (line, expected) in [
            ("{'loss': '0.6931', 'grad_norm': '1.2', 'epoch': '0.5'}", Some("0.6931")),
            ("{'eval_loss': '0.5', 'epoch': '1'}", None),
            ("Epoch 1: 2/4 [00:00<00:00, val_loss=5.2, train_loss_step=0.25]", Some("0.25")),
            ("v_num=0, val/loss=5.2, train/loss=1e-3]", Some("1e-3")),
            ("3s 50ms/step - accuracy: 0.9 - loss: 0.4 - val_loss: 0.7", Some("0.4")),
            ("\x1b[31mstep: 3  \x1b[32mloss:  8.1", Some("8.1")),
            ("step 5: val loss 4.3, train loss 4.2.", Some("4.2")),
            ("Loss 6.9e+00 (6.8e+00)", Some("6.9e+00")),
            ("loss=nan", Some("nan")),
            ("Test: [3/9] Loss: 2.5", None),
            ("epoch 3 validation loss 0.3", None),
            ("loss scale: 65536.0, aux_loss=0.1, packet loss: 3%, loss 3 of 4", None),
        ] {
            assert_eq!(find(line).as_ref().map(|loss| &*loss.text), expected, "{line}");
        }
    }
}
