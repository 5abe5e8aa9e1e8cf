// Apply the system's colour scheme. This script blocks rendering, so that a dark page does not flash white.
{
  const darkScheme = matchMedia("(prefers-color-scheme: dark)");
  const applyScheme = () => (document.documentElement.dataset.bsTheme = darkScheme.matches ? "dark" : "light");
  darkScheme.addEventListener("change", applyScheme);
  applyScheme();
}
