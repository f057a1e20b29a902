// This blocks rendering, so that the page never flashes in the wrong theme.
{
  const root = document.documentElement;
  const prefersDark = matchMedia("(prefers-color-scheme: dark)");
  const apply = () => {
    root.dataset.theme = localStorage.theme ?? (prefersDark.matches ? "dark" : "light");
    dispatchEvent(new Event("themechange"));
  };
  prefersDark.addEventListener("change", apply);
  addEventListener("click", (event) => {
    if (!event.target.closest("#theme")) return;
    localStorage.theme = root.dataset.theme === "dark" ? "light" : "dark";
    apply();
  });
  apply();
}
