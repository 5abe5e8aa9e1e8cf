"""Write the compatibility page."""

from tests.system.inventory.page import PAGE, render_page

PAGE.write_text(render_page())
