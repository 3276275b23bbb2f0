//! Checks the stylesheet's colors against WCAG 2.2, success criterion 1.4.3.

const STYLESHEET: &str = include_str!("../../assets/style.css");
const MIN_CONTRAST: f64 = 4.5;

/// Returns the relative luminance of a color variable. Theme 0 is the light one, and theme 1 the dark one.
fn luminance(name: &str, theme: usize) -> f64 {
    let prefix = format!("--{name}: #");
    let hex = STYLESHEET
        .split(&prefix)
        .nth(theme + 1)
        .expect("both themes define the color");
    let channel = |at: usize| {
        let value =
            f64::from(u8::from_str_radix(&hex[at..at + 2], 16).expect("the color is hexadecimal")) / 255.0;
        if value <= 0.04045 {
            value / 12.92
        } else {
            ((value + 0.055) / 1.055).powf(2.4)
        }
    };
    0.2126 * channel(0) + 0.7152 * channel(2) + 0.0722 * channel(4)
}

#[test]
fn text_has_enough_contrast_on_every_background_in_both_themes() {
    let backgrounds = [
        "page",
        "surface",
        "subtle",
        "accent-soft",
        "good-soft",
        "warning-soft",
        "bad-soft",
        "on-solid",
    ];
    for theme in [0, 1] {
        for color in ["text", "muted", "accent", "good", "warning", "bad"] {
            for background in backgrounds {
                let [one, other] = [color, background].map(|name| luminance(name, theme) + 0.05);
                let contrast = one.max(other) / one.min(other);
                assert!(
                    contrast >= MIN_CONTRAST,
                    "{color} on {background} in theme {theme}: {contrast:.2}"
                );
            }
        }
    }
}
