//! Draws rectangles and text as both SVG and PNG. The PNG is for viewers that cannot show SVG.

use std::convert::Infallible;
use std::io;

use data_encoding::HEXLOWER;
use embedded_graphics::mono_font::MonoTextStyle;
use embedded_graphics::mono_font::ascii::FONT_7X13;
use embedded_graphics::pixelcolor::Rgb888;
use embedded_graphics::prelude::{
    Dimensions as _, DrawTarget, Drawable as _, OriginDimensions, Pixel, Point, RgbColor as _, Size,
};
use embedded_graphics::primitives::Rectangle;
use embedded_graphics::text::{Baseline, Text};

/// The width and height of a character in pixels, in both formats.
pub(crate) const GLYPH_SIZE: (u32, u32) = (7, 13);

/// An RGB color.
pub(crate) type Color = [u8; 3];

/// An image with a white background. Later shapes cover earlier ones.
#[derive(Debug)]
pub(crate) struct ChartCanvas {
    size: Size,
    /// The SVG elements, one per line.
    elements: String,
    /// The PNG pixels, row by row.
    pixels: Vec<Color>,
}

impl ChartCanvas {
    /// Creates a blank image.
    pub(crate) fn new(width: u32, height: u32) -> Self {
        Self {
            size: Size::new(width, height),
            elements: format!("<rect width=\"{width}\" height=\"{height}\" fill=\"#ffffff\"/>\n"),
            pixels: vec![[255; 3]; width as usize * height as usize],
        }
    }

    /// Draws a filled rectangle that is at least one pixel wide and high.
    pub(crate) fn fill(&mut self, (x, y): (u32, u32), (width, height): (u32, u32), color: Color) {
        let width = width.max(1);
        let height = height.max(1);
        let hex = HEXLOWER.encode(&color);
        self.elements +=
            &format!("<rect x=\"{x}\" y=\"{y}\" width=\"{width}\" height=\"{height}\" fill=\"#{hex}\"/>\n");
        let area = Rectangle::new(point(x, y), Size::new(width, height));
        let Ok(()) = self.fill_solid(&area, rgb(color));
    }

    /// Draws text with its upper left corner at `(x, y)`. Non-ASCII characters become question marks.
    pub(crate) fn text(&mut self, (x, y): (u32, u32), text: &str, color: Color) {
        let text = text.replace(|c: char| !c.is_ascii_graphic() && c != ' ', "?");
        let escaped = text
            .replace('&', "&amp;")
            .replace('<', "&lt;")
            .replace('>', "&gt;");
        let baseline = y + GLYPH_SIZE.1 - 3;
        let hex = HEXLOWER.encode(&color);
        self.elements += &format!("<text x=\"{x}\" y=\"{baseline}\" fill=\"#{hex}\">{escaped}</text>\n");
        let style = MonoTextStyle::new(&FONT_7X13, rgb(color));
        let Ok(_) = Text::with_baseline(&text, point(x, y), style, Baseline::Top).draw(self);
    }

    /// Renders the image as SVG 1.1.
    pub(crate) fn svg(&self) -> String {
        let (Size { width, height }, elements) = (self.size, &self.elements);
        format!(
            "<svg xmlns=\"http://www.w3.org/2000/svg\" width=\"{width}\" height=\"{height}\" viewBox=\"0 0 {width} {height}\" \
             font-family=\"monospace\" font-size=\"12\">\n{elements}</svg>\n"
        )
    }

    /// Renders the image as PNG.
    ///
    /// # Errors
    /// Fails if the image is too large to encode.
    pub(crate) fn png(&self) -> io::Result<Vec<u8>> {
        let mut bytes = Vec::new();
        let mut encoder = png::Encoder::new(&mut bytes, self.size.width, self.size.height);
        encoder.set_color(png::ColorType::Rgb);
        encoder.set_depth(png::BitDepth::Eight);
        encoder
            .write_header()?
            .write_image_data(self.pixels.as_flattened())?;
        Ok(bytes)
    }
}

fn point(x: u32, y: u32) -> Point {
    Point::new(x.cast_signed(), y.cast_signed())
}

fn rgb([red, green, blue]: Color) -> Rgb888 {
    Rgb888::new(red, green, blue)
}

impl OriginDimensions for ChartCanvas {
    fn size(&self) -> Size {
        self.size
    }
}

impl DrawTarget for ChartCanvas {
    type Color = Rgb888;
    type Error = Infallible;

    fn draw_iter<I: IntoIterator<Item = Pixel<Rgb888>>>(&mut self, pixels: I) -> Result<(), Infallible> {
        let (bounds, width) = (self.bounding_box(), self.size.width as usize);
        // Clip to the image bounds.
        for Pixel(at, color) in pixels.into_iter().filter(|pixel| bounds.contains(pixel.0)) {
            let index = at.y.unsigned_abs() as usize * width + at.x.unsigned_abs() as usize;
            self.pixels[index] = [color.r(), color.g(), color.b()];
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn example() -> ChartCanvas {
        let mut picture = ChartCanvas::new(40, 30);
        picture.fill((2, 3), (10, 5), [200, 10, 20]);
        picture.fill((38, 28), (50, 50), [0, 0, 255]);
        picture.text((0, 12), "a<b & c", [0, 0, 0]);
        picture
    }

    #[test]
    fn svg_and_png_versions_of_a_report_image_contain_the_same_rectangles() {
        let svg = example().svg();
        assert!(
            svg.contains("<rect x=\"2\" y=\"3\" width=\"10\" height=\"5\" fill=\"#c80a14\"/>"),
            "{svg}"
        );
        assert!(svg.contains(">a&lt;b &amp; c</text>"), "{svg}");
        let bytes = example().png().expect("the image is small");
        let mut reader = png::Decoder::new(io::Cursor::new(bytes))
            .read_info()
            .expect("decode the PNG");
        let mut pixels = vec![0; reader.output_buffer_size().expect("the image is small")];
        reader.next_frame(&mut pixels).expect("decode the PNG");
        let pixel =
            |x: usize, y: usize| <[u8; 3]>::try_from(&pixels[(y * 40 + x) * 3..][..3]).expect("three");
        assert_eq!(pixel(2, 3), [200, 10, 20]);
        assert_eq!(pixel(12, 3), [255; 3]);
        assert_eq!(pixel(39, 29), [0, 0, 255], "clipped at the border");
        assert!(pixels.chunks(3).any(|rgb| rgb == [0; 3]), "text is drawn");
    }
}
