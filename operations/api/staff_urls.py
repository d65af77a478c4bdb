"""The routes for staff: dead letters, controls of tasks and operations, and bulk actions."""

from django.urls import path

from operations.api.dead_letter_views import GroupList, LetterDetail, LetterList
from operations.api.kind_control_views import KindDetail, KindList
from operations.api.replay_run_views import RunDetail, RunList, RunPreview

urlpatterns = [
    path("ops/dead-letters", LetterList.as_view(), name="sekali-dead-letters"),
    path("ops/dead-letters/<int:id>", LetterDetail.as_view()),
    path("ops/dead-letter-groups", GroupList.as_view()),
    path("ops/kinds", KindList.as_view()),
    path("ops/kinds/<str:kind>", KindDetail.as_view()),
    path("ops/replay-runs", RunList.as_view()),
    path("ops/replay-runs/preview", RunPreview.as_view()),
    path("ops/replay-runs/<int:id>", RunDetail.as_view()),
]
