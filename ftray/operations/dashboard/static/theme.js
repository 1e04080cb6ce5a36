// Applies the chosen theme before the first paint. Without a choice, the system's theme applies.
if (localStorage.getItem("ftray-theme")) document.documentElement.dataset.theme = localStorage.getItem("ftray-theme");
