"""NeMo-RL reloads this module to make the next session upload its folder again, which ftray does anyway."""
