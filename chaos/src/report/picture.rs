//! Draws rectangles and text as SVG.

use data_encoding::HEXLOWER;

/// The width and height of a character in pixels.
pub const GLYPH_SIZE: (u32, u32) = (7, 13);

/// An RGB color.
pub type Color = [u8; 3];

/// An image with a white background. Later shapes cover earlier ones.
#[derive(Debug)]
pub struct ChartCanvas {
    width: u32,
    height: u32,
    /// The SVG elements, one per line.
    elements: String,
}

impl ChartCanvas {
    /// Creates a blank image.
    pub fn new(width: u32, height: u32) -> Self {
        Self {
            width,
            height,
            elements: format!("<rect width=\"{width}\" height=\"{height}\" fill=\"#ffffff\"/>\n"),
        }
    }

    /// Draws a filled rectangle that is at least one pixel wide and high.
    pub fn fill(&mut self, (x, y): (u32, u32), (width, height): (u32, u32), color: Color) {
        let width = width.max(1);
        let height = height.max(1);
        let hex = HEXLOWER.encode(&color);
        self.elements +=
            &format!("<rect x=\"{x}\" y=\"{y}\" width=\"{width}\" height=\"{height}\" fill=\"#{hex}\"/>\n");
    }

    /// Draws text with its upper left corner at `(x, y)`. Non-ASCII characters become question marks.
    pub fn text(&mut self, (x, y): (u32, u32), text: &str, color: Color) {
        let text = text.replace(|c: char| !c.is_ascii_graphic() && c != ' ', "?");
        let escaped = text
            .replace('&', "&amp;")
            .replace('<', "&lt;")
            .replace('>', "&gt;");
        let baseline = y + GLYPH_SIZE.1 - 3;
        let hex = HEXLOWER.encode(&color);
        self.elements += &format!("<text x=\"{x}\" y=\"{baseline}\" fill=\"#{hex}\">{escaped}</text>\n");
    }

    /// Renders the image as SVG 1.1.
    pub fn svg(&self) -> String {
        let Self {
            width,
            height,
            elements,
        } = self;
        format!(
            "<svg xmlns=\"http://www.w3.org/2000/svg\" width=\"{width}\" height=\"{height}\" viewBox=\"0 0 {width} {height}\" \
             font-family=\"monospace\" font-size=\"12\">\n{elements}</svg>\n"
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn report_image_contains_its_rectangles_and_its_escaped_text() {
        let mut picture = ChartCanvas::new(40, 30);
        picture.fill((2, 3), (10, 5), [200, 10, 20]);
        picture.text((0, 12), "a<b & c", [0, 0, 0]);
        let svg = picture.svg();
        assert!(
            svg.contains("<rect x=\"2\" y=\"3\" width=\"10\" height=\"5\" fill=\"#c80a14\"/>"),
            "{svg}"
        );
        assert!(svg.contains(">a&lt;b &amp; c</text>"), "{svg}");
    }
}
