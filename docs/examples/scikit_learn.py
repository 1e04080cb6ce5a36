"""scikit-learn on the cluster: with the joblib backend, anything that takes n_jobs runs there."""

import joblib
from sklearn.datasets import make_moons
from sklearn.model_selection import GridSearchCV, cross_val_score
from sklearn.neighbors import KNeighborsClassifier
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import StandardScaler

import ftray as ray

ray.util.joblib.register_ray()

x, y = make_moons(n_samples=600, noise=0.25, random_state=0)
model = make_pipeline(StandardScaler(), KNeighborsClassifier())
grid = {
    "kneighborsclassifier__n_neighbors": [1, 5, 15, 45],
    "kneighborsclassifier__weights": ["uniform", "distance"],
}

with joblib.parallel_config(backend="ray"):
    search = GridSearchCV(model, grid, cv=4, n_jobs=-1).fit(x, y)
    scores = cross_val_score(search.best_estimator_, x, y, cv=6, n_jobs=-1)

for name, value in sorted(search.best_params_.items()):
    print(f"{name.rpartition('__')[2]} = {value}")
print(f"right in {scores.mean():.0%} of the cases")

# Other joblib work runs on the cluster too.
with joblib.parallel_config(backend="ray"):
    squares = joblib.Parallel()(joblib.delayed(pow)(number, 2) for number in range(5))
print(squares)
