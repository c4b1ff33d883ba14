"""Figures and reports. A run imports a module with figures only when it draws one."""
