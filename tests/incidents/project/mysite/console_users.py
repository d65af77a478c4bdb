from functools import partial

from django.contrib.auth.backends import ModelBackend
from django.contrib.auth.models import PermissionsMixin


class Backend(ModelBackend):
    def get_user(self, user_id):
        user = super().get_user(user_id)
        if user:  # the admin calls has_perm() without an object, which your own may refuse
            user.has_perm = partial(PermissionsMixin.has_perm, user)
        return user
